#!/usr/bin/env bash
# A Kubernetes cluster with two real kubelets, in namespaces without a route out.
#
#   kubernetes.sh start            start it, and leave it running
#   kubernetes.sh run COMMAND...   run a command in its network, with `kubectl` on the path
#   kubernetes.sh build DIR        build the image of a deployment, and load it on both nodes
#   kubernetes.sh off|on NODE      cut the power of node1 or node2, or restore it
#   kubernetes.sh stop             end all its processes
#   kubernetes.sh test COMMAND...  start, run and stop
#
# This needs root, Debian 12, iproute2, nftables, openssl, podman and micromamba. The first call
# installs Kubernetes and containerd into KUBERNETES_FOLDER, which takes 1 GB.
#
# The image localhost/coterie:VERSION runs the environment of the `python` that is on the path at the
# start. `build` adds a deployment's code and weights to that image, and installs no packages. Volumes
# are folders in KUBERNETES_FOLDER/state, which also has the logs and is erased by the next start.
# Each node claims to have 8 cores. Memory limits and NetworkPolicies are not enforced.
set -euo pipefail
script="$(realpath "${BASH_SOURCE[0]}")"
here="$(dirname "$script")"
folder="$(realpath -m "${KUBERNETES_FOLDER:-$here/../../.venv-kubernetes}")"
state="$folder/state"
address=192.0.2.1
programs="$folder/conda/bin:$folder/debian/usr/bin:$folder/debian/usr/sbin:/usr/sbin:/usr/bin"
export KUBECONFIG="$state/kubeconfig" KUBECACHEDIR="$state/cache" KUBERNETES_FOLDER="$folder"

fail() {
  echo "$1" >&2
  exit 1
}

need() {
  for program in "$@"; do
    command -v "$program" >/dev/null || fail "The cluster needs \`$program\`. Install it, and try again."
  done
}

wait_for() {
  for _ in $(seq 300); do
    "$@" >/dev/null 2>&1 && return
    sleep 1
  done
  fail "The cluster did not start, because \`$*\` keeps failing. See the logs in $state."
}

install() {
  need micromamba apt-get
  rm -rf "$folder"/{conda,debian}
  mkdir -p "$folder/debian"
  micromamba create --quiet --yes --prefix "$folder/conda" -c conda-forge \
    kubernetes-{server,node,client}=1.34.3 etcd
  (cd "$folder/debian" && apt-get -qq download containerd runc containernetworking-plugins tini catatonit)
  for each in "$folder"/debian/*.deb; do dpkg --extract "$each" "$folder/debian" && rm "$each"; done
  touch "$folder/installed"
}

# -- inside the namespaces -------------------------------------------------------------------------

# With `bind`, a remount applies only to this mount namespace.
protect_host() {
  for part in vm kernel fs; do mount --bind "/proc/sys/$part" "/proc/sys/$part"; done
  for target in / /sys /proc/sys/{vm,kernel,fs} $(findmnt -rno TARGET -t cgroup,cgroup2); do
    mount -o remount,bind,ro "$target"
  done
  for target in /run /var/lib /var/log; do mount -t tmpfs tmpfs "$target"; done
}

node() {
  local name=$1 cpus=/sys/devices/system/cpu
  protect_host
  # The kubelet would otherwise try to change these settings for the whole host.
  for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    echo "${setting#*=}" >"/run/${setting//\//-}"
    mount --bind "/run/${setting//\//-}" "/proc/sys/${setting%=*}"
  done
  mount -t tmpfs tmpfs /sys/devices/system
  for core in $(seq 0 7); do
    mkdir -p "$cpus/cpu$core/topology"
    echo "$core" >"$cpus/cpu$core/topology/core_id"
    echo 0 >"$cpus/cpu$core/topology/physical_package_id"
  done
  echo 0-7 >"$cpus/online"
  mount --make-rshared /
  containerd --config "$state/$name/containerd.toml" &
  wait_for test -S /run/containerd/containerd.sock
  for image in pause coterie; do
    ctr -n k8s.io images import --snapshotter native "$state/$image.tar"
  done
  kubelet --config "$state/$name/kubelet.json" --kubeconfig "$KUBECONFIG" \
    --hostname-override "$name" --node-ip "$address" &
  while sleep 1; do
    if [ -e "$state/$name/image.tar" ]; then
      ctr -n k8s.io images import --snapshotter native "$state/$name/image.tar"
      rm "$state/$name/image.tar"
    fi
  done
}

power() {
  while :; do
    while [ -e "$state/$1/off" ]; do sleep 1; done
    unshare --mount --pid --fork --mount-proc --kill-child "$script" _node "$1" &
    until [ -e "$state/$1/off" ]; do sleep 1; done
    kill -KILL $! || true
    wait $! || true
  done
}

control_plane() {
  mount --bind "$state" "$state" # This folder stays writable.
  cd "$state"
  protect_host
  ip link set lo up
  ip link add cluster type bridge
  ip address add "$address/24" dev cluster
  ip link set cluster up
  ip route add 10.96.0.0/24 dev cluster
  echo 1 >/proc/sys/net/ipv4/ip_forward
  etcd --data-dir /run/etcd --unsafe-no-fsync &>etcd.log &
  kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --bind-address "$address" \
    --advertise-address "$address" --token-auth-file tokens.csv --authorization-mode RBAC \
    --service-cluster-ip-range 10.96.0.0/24 --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key \
    --service-account-issuer https://kubernetes.default.svc \
    --kubelet-preferred-address-types InternalIP \
    --default-unreachable-toleration-seconds 5 &>apiserver.log &
  wait_for test -s certs/apiserver.key
  wait_for kubectl get --raw /readyz
  "$1" "$here/kubernetes_stand_ins.py" "$state" &>stand-ins.log &
  local common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
  kube-controller-manager "${common[@]}" --service-account-private-key-file accounts.key \
    --root-ca-file certs/apiserver.crt --flex-volume-plugin-dir /run/plugins &>controllers.log &
  kube-scheduler "${common[@]}" &>scheduler.log &
  for name in node1 node2; do power "$name" &>"$name.log" & done
  kubectl create -f objects.json
  wait_for kubectl wait --for=condition=Ready node/node1 node/node2
  kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --hostname-override node1 \
    --bind-address "$address" --oom-score-adj 0 --conntrack-max-per-core 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 &>proxy.log &
  wait_for kubectl get serviceaccount default
  kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
  touch ready
  wait
}

# -- outside ---------------------------------------------------------------------------------------

is_running() { grep -qas _control_plane "/proc/$(cat "$state/pid" 2>/dev/null || echo none)/cmdline"; }

start() {
  [ "$(id -u)" = 0 ] || fail "The cluster needs root for its namespaces. Run this command as root."
  ! is_running || fail "The cluster is already running. End it first with: $script stop"
  need ip nft openssl python
  [ -e "$folder/installed" ] || install
  rm -rf "$state" && mkdir -p "$state"
  python "$here/kubernetes_files.py" "$folder"
  openssl genrsa -out "$state/accounts.key" 2048 2>/dev/null
  setsid env -i PATH="$programs" HOME=/run TMPDIR=/run KUBERNETES_FOLDER="$folder" \
    unshare --net --mount --pid --uts --ipc --fork --mount-proc --kill-child \
    "$script" _control_plane "$(command -v python)" </dev/null &>"$state/start.log" &
  echo $! >"$state/pid"
  trap stop EXIT
  until [ -e "$state/ready" ]; do
    sleep 1
    is_running || fail "$(cat "$state/start.log")"
  done
  trap - EXIT
  echo "The cluster is running. Try: $script run kubectl get nodes"
}

stop() { ! is_running || kill -KILL "$(cat "$state/pid")"; }

run() {
  is_running || fail "The cluster is not running. Start it with: $script start"
  mkdir -p "$state/bin" && ln -sf "$folder/conda/bin/kubectl" "$state/bin/"
  PATH="$state/bin:$PATH" no_proxy='*' NO_PROXY='*' nsenter --net --target "$(cat "$state/pid")" "$@"
}

build() {
  is_running || fail "The cluster is not running. Start it with: $script start"
  need podman
  cd "${1:?Name the folder of a deployment.}"
  local command tag base
  command=$(grep '^ *podman build' README.md | tail -n 1)
  tag=$(awk '{print $(NF - 1)}' <<<"$command")
  export CONTAINERS_CONF="$here/../containers/containers.conf"
  # This store has its own names, so the user's images stay as they are.
  podman() { command podman --root "$state/images" --runroot /run/coterie-images --storage-driver vfs "$@"; }
  base=$(podman load --quiet --input "$state/coterie.tar" | awk '{print $NF}')
  eval "$command --quiet --pull-never --layers=false --build-arg BASE=$base"
  for name in node1 node2; do
    podman save --quiet --output "$state/built.tar" "$tag"
    mv "$state/built.tar" "$state/$name/image.tar"
    wait_for test ! -e "$state/$name/image.tar"
  done
}

case "${1:-}" in
start | stop | run | build) "$@" ;;
off) touch "$state/${2:?Name node1 or node2.}/off" ;;
on) rm -f "$state/${2:?Name node1 or node2.}/off" ;;
test)
  start
  trap stop EXIT
  run "${@:2}"
  ;;
_node | _control_plane) "${1#_}" "$2" ;;
*) fail "$(sed -n '2,/^set /s/^# \?//p' "$script")" ;;
esac
