#!/bin/bash
# Runs a cluster of one node in the current folder. cluster.ts starts this script as the first process of new namespaces,
# so no mount, address or firewall rule reaches the machine. All components share one token, which is fit only for tests.
set -eu
[ $$ = 1 ] || { echo 'node.sh needs namespaces of its own' >&2; exit 1; }
address=10.230.0.1
hostname node
mkdir lib log cni sysctl

# The components keep their state at fixed paths.
mount -t tmpfs run /run
mount --bind lib /var/lib
mount --bind log /var/log

# Show only the cluster's own control groups.
umount --recursive /sys
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs cgroup /sys/fs/cgroup
for controller in $CONTROLLERS; do
  folder=/sys/fs/cgroup/${controller#name=}
  mkdir "$folder"
  mount -t cgroup -o "${controller/name=/none,name=}" cgroup "$folder"
done

# The kubelet insists on these settings of the whole machine, so it gets ordinary files in their place.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  echo "${setting#*=}" >"sysctl/${setting##*/}"
  mount --bind "sysctl/${setting##*/}" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

# Pods are in 10.230.0.0/24, and Services in 10.231.0.0/24. No route leads out.
ip link set lo up
ip link add cni0 address 02:00:00:00:00:01 up type bridge
ip address add $address/24 dev cni0
ip route add 10.231.0.0/24 dev cni0

openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=node -addext subjectAltName=IP:$address,IP:10.231.0.1
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens.csv
cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{ name: test, context: { cluster: test, user: test } }]
clusters: [{ name: test, cluster: { server: "https://$address:6443", certificate-authority: $PWD/crt } }]
users: [{ name: test, user: { token: "$token" } }]
END
cat >cni/pods.conflist <<END
{
  "cniVersion": "1.0.0",
  "name": "pods",
  "plugins": [
    { "type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
      "ipam": { "type": "host-local", "subnet": "10.230.0.0/24" } }
  ]
}
END
cat >containerd.toml <<END
version = 3
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "$PAUSE_IMAGE"
[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true
cni = { bin_dirs = ["$CNI_PLUGINS"], bin_dir = "", conf_dir = "$PWD/cni" }
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { x509: { clientCAFile: $PWD/crt } }
authorization: { mode: AlwaysAllow }
cgroupDriver: cgroupfs
protectKernelDefaults: true
oomScoreAdj: 0
makeIPTablesUtilChains: false
failSwapOn: false
evictionHard: { memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%" }
imageGCHighThresholdPercent: 100
volumePluginDir: /var/lib/volume-plugins
resolvConf: ""
END

start() { "$@" >"log/$1.log" 2>&1 & }
start containerd --config containerd.toml
start etcd --unsafe-no-fsync
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$address \
  --tls-cert-file=crt --tls-private-key-file=key --token-auth-file=tokens.csv --authorization-mode=RBAC \
  --service-cluster-ip-range=10.231.0.0/24 --service-account-issuer=https://test \
  --service-account-key-file=crt --service-account-signing-key-file=key \
  --kubelet-client-certificate=crt --kubelet-client-key=key --kubelet-preferred-address-types=InternalIP
until kubectl --kubeconfig=kubeconfig get --raw /readyz; do sleep 1; done

start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=crt \
  --service-account-private-key-file=key --node-monitor-grace-period=10m --flex-volume-plugin-dir=/var/lib/volume-plugins
start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip=$address
# Otherwise, kube-proxy would resize the machine's connection table.
start kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --conntrack-max-per-core=0 --oom-score-adj=0
touch started
wait
