# Rules that the API server enforces beyond its published schemas, which lack enums and ranges.
# Each key names a type and holds a JSON Schema. A title completes "The field needs ...".
x-label: &label
  title: at most 63 lower-case letters, digits and '-'
  pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$
x-key: &key
  title: a key of letters, digits, '-', '_' and '.', optionally after DOMAIN/
  pattern: ^([a-z0-9]([-a-z0-9.]*[a-z0-9])?/)?[A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?$
x-labels: &labels
  propertyNames: *key
  additionalProperties:
    title: at most 63 letters, digits, '-', '_' and '.'
    pattern: ^([A-Za-z0-9]([-\w.]{0,61}[A-Za-z0-9])?)?$
x-port: &port {title: a port from 1 to 65535, minimum: 1, maximum: 65535}
x-count: &count {title: at least 0, minimum: 0}
x-positive: &positive {title: at least 1, minimum: 1}
x-share: &share {title: a number or a percentage, minimum: 0, pattern: '^\d+%$'}
x-protocol: &protocol {enum: [TCP, UDP, SCTP]}
x-file: &file {title: "a key of letters, digits, '-', '_' and '.'", pattern: '^[-\w.]+$'}
x-resources: &resources
  propertyNames:
    title: cpu, memory, ephemeral-storage or DOMAIN/NAME
    pattern: ^(cpu|memory|ephemeral-storage|hugepages-.+|.+/.+)$
x-kept-running: &kept-running
  properties:
    replicas: *count
    minReadySeconds: *count
    selector: {title: labels to select, minProperties: 1}
    template: {properties: {spec: {properties: {restartPolicy: {enum: [Always]}}}}}

ObjectMeta: {properties: {namespace: *label, labels: *labels, annotations: {propertyNames: *key}}}
Quantity:
  title: a quantity such as 2, 500m or 4Gi
  minimum: 0
  pattern: ^\+?(\d+\.?\d*|\.\d+)([KMGTPE]i|[numkMGTPE]|[eE][-+]?\d+)?$
LabelSelectorRequirement: {properties: {operator: {enum: [In, NotIn, Exists, DoesNotExist]}}}
LocalObjectReference: &named {required: [name]}

Pod: &with-spec {required: [spec]}
PodTemplateSpec: *with-spec
PodSpec:
  properties:
    containers: {title: a container, minItems: 1}
    nodeSelector: *labels
    restartPolicy: {enum: [Always, OnFailure, Never]}
    dnsPolicy: {enum: [ClusterFirst, ClusterFirstWithHostNet, Default, None]}
PodSecurityContext:
  properties:
    runAsUser: *count
    runAsGroup: *count
    fsGroup: *count
    fsGroupChangePolicy: {enum: [Always, OnRootMismatch]}
SeccompProfile: {properties: {type: {enum: [RuntimeDefault, Localhost, Unconfined]}}}
Toleration:
  properties:
    operator: {enum: [Exists, Equal, Lt, Gt]}
    effect: {enum: ["", NoSchedule, PreferNoSchedule, NoExecute]}
NodeSelector: {properties: {nodeSelectorTerms: {title: a term, minItems: 1}}}
NodeSelectorRequirement: {properties: {operator: {enum: [In, NotIn, Exists, DoesNotExist, Gt, Lt]}}}
TopologySpreadConstraint:
  properties: {maxSkew: *positive, whenUnsatisfiable: {enum: [DoNotSchedule, ScheduleAnyway]}}
Container:
  required: [image]
  properties:
    name: *label
    imagePullPolicy: {enum: [Always, IfNotPresent, Never]}
    resources: {properties: {requests: *resources, limits: *resources}}
ContainerPort:
  properties:
    containerPort: *port
    hostPort: {<<: *port, minimum: 0}
    protocol: *protocol
    name: {title: "at most 15 lower-case letters, digits and '-'", pattern: '^[-a-z0-9]{1,15}$'}
EnvVarSource: {title: one source, minProperties: 1, maxProperties: 1}
EnvFromSource:
  title: one of secretRef and configMapRef
  oneOf: [required: [secretRef], required: [configMapRef]]
ObjectFieldSelector:
  properties:
    fieldPath:
      title: a field that pods can read, such as metadata.name
      pattern: ^(metadata\.(name|namespace|uid|(labels|annotations)(\['.+'\])?)|spec\.(nodeName|serviceAccountName)|status\.(host|pod)IPs?)$
Probe:
  title: one of exec, httpGet, tcpSocket and grpc
  oneOf: [required: [exec], required: [httpGet], required: [tcpSocket], required: [grpc]]
  additionalProperties: *count
LifecycleHandler: {title: one action, minProperties: 1, maxProperties: 1}
ExecAction: {required: [command]}
Volume: {title: a name and one source, maxProperties: 2, properties: {name: *label}}
SecretVolumeSource:
  required: [secretName]
  properties: {defaultMode: {title: a mode from 0 to 511, minimum: 0, maximum: 511}}
ConfigMapVolumeSource: *named
ConfigMapEnvSource: *named
ConfigMapKeySelector: *named
SecretEnvSource: *named
SecretKeySelector: *named
HostPathVolumeSource:
  properties:
    type: {enum: ["", Directory, DirectoryOrCreate, File, FileOrCreate, Socket, CharDevice, BlockDevice]}

Deployment: *with-spec
DeploymentSpec:
  <<: *kept-running
  if: {required: [progressDeadlineSeconds]}
  else: {properties: {minReadySeconds: {title: less than progressDeadlineSeconds, maximum: 599}}}
DeploymentStrategy: {properties: {type: {enum: [RollingUpdate, Recreate]}}}
RollingUpdateDeployment: {additionalProperties: *share}
DaemonSet: *with-spec
DaemonSetSpec: *kept-running
StatefulSet: *with-spec
StatefulSetSpec: *kept-running
Job: *with-spec
JobSpec:
  properties:
    backoffLimit: *count
    parallelism: *count
    podReplacementPolicy: {enum: [Failed, TerminatingOrFailed]}
    template:
      properties:
        spec: {required: [restartPolicy], properties: {restartPolicy: {enum: [OnFailure, Never]}}}
  dependentSchemas:
    podFailurePolicy:
      properties: {template: {properties: {spec: {properties: {restartPolicy: {enum: [Never]}}}}}}
PodFailurePolicyRule:
  title: one of onExitCodes and onPodConditions
  oneOf: [required: [onExitCodes], required: [onPodConditions]]
  properties: {action: {enum: [FailJob, FailIndex, Ignore, Count]}}
PodFailurePolicyOnExitCodesRequirement: {properties: {operator: {enum: [In, NotIn]}}}
PodFailurePolicyOnPodConditionsPattern: {properties: {status: {enum: ["True", "False", Unknown]}}}

Service: {<<: *with-spec, properties: {metadata: {properties: {name: *label}}}}
ServiceSpec:
  title: ports
  anyOf: [required: [ports], required: [clusterIP], required: [externalName]]
  if: {required: [ports], properties: {ports: {contains: {required: [nodePort]}}}}
  then: {required: [type], properties: {type: {enum: [NodePort, LoadBalancer]}}}
  properties:
    type: {enum: [ClusterIP, NodePort, LoadBalancer, ExternalName]}
    clusterIP: {title: None or an address, pattern: '^(None|[0-9a-f.:]*)$'}
    ports: {if: {minItems: 2}, then: {items: *named}}
ServicePort: {properties: {name: *label, port: *port, nodePort: *port, protocol: *protocol}}
NetworkPolicySpec: {properties: {policyTypes: {items: {enum: [Ingress, Egress]}}}}
NetworkPolicyPeer: {title: a selector or addresses, minProperties: 1}
NetworkPolicyPort: {properties: {port: *port, protocol: *protocol}}

Secret:
  properties:
    stringData: {propertyNames: *file}
    data: &binary
      propertyNames: *file
      additionalProperties:
        title: base64
        pattern: ^([A-Za-z0-9+/]{4}\n?)*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$
ConfigMap: {properties: {data: {propertyNames: *file}, binaryData: *binary}}
PersistentVolumeClaim: *with-spec
PersistentVolumeClaimSpec:
  required: [accessModes, resources]
  properties:
    accessModes: {items: {enum: [ReadWriteOnce, ReadWriteOncePod, ReadOnlyMany, ReadWriteMany]}}
    resources: {required: [requests], properties: {requests: {required: [storage]}}}

HorizontalPodAutoscaler: *with-spec
HorizontalPodAutoscalerSpec: {properties: {minReplicas: *count, maxReplicas: *positive}}
MetricSpec:
  title: a type and the matching field
  oneOf:
    - {required: [resource], properties: {type: {const: Resource}}}
    - {required: [containerResource], properties: {type: {const: ContainerResource}}}
    - {required: [pods], properties: {type: {const: Pods}}}
    - {required: [object], properties: {type: {const: Object}}}
    - {required: [external], properties: {type: {const: External}}}
ResourceMetricSource: {properties: {name: {enum: [cpu, memory]}}}
MetricTarget:
  title: a type and a value
  minProperties: 2
  properties: {type: {enum: [Utilization, Value, AverageValue]}, averageUtilization: *positive}
PodDisruptionBudget: *with-spec
PodDisruptionBudgetSpec:
  title: either minAvailable or maxUnavailable
  not: {required: [minAvailable, maxUnavailable]}
  required: [selector]
  properties: {minAvailable: *share, maxUnavailable: *share}
