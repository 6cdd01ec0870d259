#!/usr/bin/env bash
# Runs a Kubernetes of one node, and PostgreSQL. kubernetes.py starts it in unprivileged.py.
set -euo pipefail
if ! grep -q ' 300000 ' /proc/self/uid_map; then
    echo "outside of unprivileged.py, this script would change the machine" >&2
    exit 2
fi
node=10.244.0.1
# An unprivileged process cannot lower its score.
oom_score="$(cat /proc/self/oom_score_adj)"

start() { "$@" >"log/$1.log" 2>&1 & }

# ---------------------------------------------------------------- mounts and network

mkdir log
hostname node
mount -t sysfs -o ro sysfs /sys
# The kubelet must read the cgroups. It cannot write them, so it enforces no limit.
if grep -q :memory: /proc/self/cgroup; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    cut -d: -f2 /proc/self/cgroup | grep -E '^[a-z_,]+$' | while read -r name; do
        mount --mkdir -t cgroup -o "ro,$name" cgroup "/sys/fs/cgroup/$name"
    done
else
    mount -t cgroup2 -o ro cgroup2 /sys/fs/cgroup
fi
for folder in /run /var/lib /opt /usr/libexec /dev/shm; do mount -t tmpfs tmpfs $folder; done
mount --bind log /var/log
mount --bind /dev/null /etc/resolv.conf
mount --make-rshared /

ip link set lo up
# Without a fixed MAC address, a bridge takes that of one of its ports.
ip link add cni0 address 02:00:00:00:00:01 up type bridge
ip address add $node/24 dev cni0
ip address add fd00:244::1/64 dev cni0 nodad
ip route add 10.96.0.0/24 dev cni0
# Keeps the bridge up while there is no pod.
ip link add spare0 type veth peer name spare1
ip link set spare0 master cni0 up
ip link set spare1 up

# ---------------------------------------------------------------- settings

openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=node \
    -addext subjectAltName=IP:127.0.0.1,IP:$node 2>log/openssl.log
echo test,test,test,system:masters >tokens
cat >config <<END
apiVersion: v1
kind: Config
current-context: test
clusters:
  - name: test
    cluster: {server: "https://127.0.0.1:6443", certificate-authority: $PWD/cert.pem}
users: [{name: test, user: {token: test}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
END
cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: $oom_score
evictionHard: {memory.available: "0%"}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
makeIPTablesUtilChains: false
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
tlsCertFile: $PWD/cert.pem
tlsPrivateKeyFile: $PWD/key.pem
clusterDNS: [$node]
clusterDomain: cluster.local
resolvConf: ""
END
# Answers are cached for 30 s, as in many clusters.
cat >Corefile <<END
.:53 {
    bind $node
    kubernetes cluster.local {
        kubeconfig $PWD/config
        ttl 30
    }
    cache 30
    loadbalance
}
END

# ---------------------------------------------------------------- servers

postgresql() {
    local as_postgres=(setpriv --reuid=postgres --regid=postgres --clear-groups)
    install --directory --owner=postgres /var/lib/postgresql
    cd /var/lib/postgresql
    "${as_postgres[@]}" initdb --no-sync --auth=trust --encoding=UTF8 data
    echo "host all all all trust" >>data/pg_hba.conf
    "${as_postgres[@]}" postgres -D data -k "" -h "*" -N 300
}

start postgresql
start containerd --config=containerd.toml
start etcd --data-dir=/var/lib/etcd
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$node \
    --service-cluster-ip-range=10.96.0.0/24 --kubelet-preferred-address-types=InternalIP \
    --tls-cert-file=cert.pem --tls-private-key-file=key.pem --token-auth-file=tokens \
    --service-account-issuer=test --service-account-key-file=cert.pem \
    --service-account-signing-key-file=key.pem
until kubectl get --raw=/readyz >log/readyz.log 2>&1; do sleep 1; done

controllers=statefulset,deployment,replicaset,job,serviceaccount,garbagecollector,endpointslice
controllers+=,nodelifecycle,disruption,root-ca-cert-publisher
start kube-controller-manager --kubeconfig=config --leader-elect=false --secure-port=0 \
    --root-ca-file=cert.pem --controllers=$controllers
start kube-scheduler --kubeconfig=config --leader-elect=false --secure-port=0
start kubelet --kubeconfig=config --config=kubelet.yaml --node-ip=$node
start kube-proxy --kubeconfig=config --proxy-mode=nftables --cluster-cidr=10.244.0.0/24 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 \
    --conntrack-tcp-timeout-close-wait=0 --oom-score-adj="$oom_score"
start coredns -conf Corefile
kubectl wait --for=create node/node --timeout=5m
kubectl wait --for=condition=Ready node/node --timeout=5m
echo "the node is ready"
# As process 1, the shell also reaps the orphans of the namespace.
wait
