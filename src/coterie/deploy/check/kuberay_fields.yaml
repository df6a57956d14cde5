# The fields of KubeRay's resources that Coterie writes, as JSON Schema. This is not KubeRay's
# definition: `coterie deploy check --crds` reads that, and then ignores this file.
x-closed: &closed {type: object, additionalProperties: false}
x-text: &text {type: string}
x-flag: &flag {type: boolean}
x-count: &count {type: integer, minimum: 0}
x-texts: &texts {type: object, additionalProperties: *text}
x-pods: &pods {$ref: "#/$defs/io.k8s.api.core.v1.PodTemplateSpec"}

RayCluster: &cluster
  <<: *closed
  required: [headGroupSpec]
  dependentRequired: {authOptions: [rayVersion]}
  properties:
    rayVersion: {<<: *text, title: a version, pattern: '^\d+\.\d+'}
    enableInTreeAutoscaling: *flag
    autoscalerOptions:
      <<: *closed
      properties:
        securityContext: {$ref: "#/$defs/io.k8s.api.core.v1.SecurityContext"}
    authOptions:
      <<: *closed
      properties: {mode: {enum: [token, disabled]}}
    headGroupSpec:
      <<: *closed
      required: [template]
      properties: {rayStartParams: *texts, template: *pods}
    workerGroupSpecs:
      type: array
      items:
        <<: *closed
        required: [groupName, template]
        properties:
          groupName: *text
          replicas: *count
          minReplicas: *count
          maxReplicas: *count
          rayStartParams: *texts
          template: *pods
RayJob:
  <<: *closed
  required: [entrypoint]
  properties:
    entrypoint: *text
    backoffLimit: *count
    shutdownAfterJobFinishes: *flag
    clusterSelector: *texts
    submitterPodTemplate: *pods
    rayClusterSpec: *cluster
RayService:
  <<: *closed
  required: [rayClusterConfig, serveConfigV2]
  properties:
    serveConfigV2: *text
    excludeHeadPodFromServeSvc: *flag
    rayClusterConfig: *cluster
