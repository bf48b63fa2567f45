/** Starts a Kubernetes cluster with one node and real pods, in namespaces of its own. Needs root and cgroup v1. */
import { existsSync } from 'node:fs'
import { glob, mkdir, readFile, rename, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors } from '../../src/core/errors.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { cacheDir } from '../../src/util/process/command.ts'
import { sendSignal } from '../../src/util/process/procfs.ts'
import { run, startDaemon } from '../../src/util/process/run.ts'
import { unpackConda, withStagingDir } from '../../src/util/programs/install-pinned.ts'
import { withInstallLock } from '../../src/util/programs/required-programs.ts'
import type { createCleanup } from '../quickstart/stack.ts'
import { openRelease } from '../toolbox/debian-release.ts'
import { findProgram } from '../toolbox/find.ts'
import { KUBERNETES_NODE, OPTIONAL_PINNED } from '../toolbox/pinned-programs.ts'
import { IMAGES } from './images.ts'
import { type ClusterAccess, createClient } from './namespace.ts'

const RUNTIME = join(cacheDir(), `kubernetes-${KUBERNETES_NODE.sha256.slice(0, 12)}`)
/** Claims are not provisioned dynamically, and a released volume is not used again. */
const VOLUME_COUNT = 40

type Cleanup = ReturnType<typeof createCleanup>

/** Unpacks the programs of a node. Debian 12's containerd is too old, so the container runtime comes from sid. */
async function installRuntime(folder: string): Promise<void> {
  const root = join(folder, 'root')
  const release = await openRelease('sid', join(folder, 'apt'))
  await release.unpack(['containerd', 'runc', 'containernetworking-plugins', 'libc6', 'libseccomp2'], root)
  const libraries = join(RUNTIME, 'usr/lib/x86_64-linux-gnu')
  const patchRunc = (...args: string[]) =>
    run({ program: findProgram('patchelf'), args: [...args, join(root, 'usr/bin/runc')] })
  await patchRunc('--set-interpreter', join(libraries, 'ld-linux-x86-64.so.2'))
  await patchRunc('--set-rpath', libraries)

  for (const origin of [OPTIONAL_PINNED['kube-apiserver'].conda, KUBERNETES_NODE])
    await unpackConda(origin, join(folder, 'conda'))
  for await (const file of glob(join(folder, 'conda/**/bin/kube*')))
    await rename(file, join(root, 'usr/bin', basename(file)))
  await rename(root, RUNTIME)
}

/** Creates control groups below the control groups of this process, so that the machine's limits still apply. */
async function createControlGroups(cleanup: Cleanup) {
  const own = [...(await readFile('/proc/self/cgroup', 'utf8')).matchAll(/^\d+:([^:]+):(.*)$/gm)]
  const groups: { controller: string; path: string }[] = []
  for (const [, controller = '', group = ''] of own) {
    const parent = join('/sys/fs/cgroup', controller.replace('name=', ''), group)
    const path = join(parent, `holdfast-kubernetes-${process.pid}`)
    await mkdir(path)
    // The kernel needs a moment to end the pods.
    const remove = () =>
      run({ program: 'find', args: [path, '-depth', '-type', 'd', '-delete'] }).then(Boolean, () => false)
    cleanup.add(async () => void (await until(remove, { timeoutMs: 60_000, label: `the removal of ${path}` })))
    for (const file of controller === 'cpuset' ? ['cpuset.cpus', 'cpuset.mems'] : [])
      await writeFile(join(path, file), await readFile(join(parent, file)))
    groups.push({ controller, path })
  }
  return groups
}

/** Throws NOT_READY unless this machine can run a cluster of its own. */
export function requireOwnCluster(): void {
  if (process.getuid?.() === 0 && existsSync('/sys/fs/cgroup/memory')) return
  throw errors.notReady('Cannot start a cluster: that needs root, and a machine with cgroup v1', {
    next: 'name a test cluster, such as one of kind, with --kubeconfig and --context',
  })
}

/**
 * Starts the cluster with its state in `dir`. It has a default storage class, but no DNS and no route to the outside.
 *
 * @param archive - A Docker archive with `IMAGES`.
 */
export async function startCluster(dir: string, archive: string, cleanup: Cleanup): Promise<ClusterAccess> {
  await withInstallLock({ progress: console.log }, async () =>
    existsSync(RUNTIME) ? undefined : withStagingDir(installRuntime),
  )
  const groups = await createControlGroups(cleanup)
  const env = {
    PATH: [
      join(RUNTIME, 'usr/bin'),
      ...['etcd', 'kubectl'].map((name) => dirname(findProgram(name))),
      '/usr/sbin',
      '/usr/bin',
    ].join(':'),
    HOME: dir,
    CONTROLLERS: groups.map(({ controller }) => controller).join(' '),
    CNI_PLUGINS: join(RUNTIME, 'usr/lib/cni'),
    PAUSE_IMAGE: IMAGES.pause,
  }
  const script = `for group; do echo $$ >"$group/cgroup.procs"; done
    exec unshare --net --mount --uts --ipc --cgroup --pid --fork --kill-child --mount-proc bash "$0"`
  const args = ['-ec', script, join(import.meta.dirname, 'node.sh'), ...groups.map(({ path }) => path)]
  const logFile = join(dir, 'node.log')
  const daemon = await startDaemon({ program: 'sh', args, env, cwd: dir }, { logFile })
  cleanup.add(async () => {
    sendSignal(daemon.pid, 'SIGKILL')
    await daemon.exited
  })
  await until(() => existsSync(join(dir, 'started')), { timeoutMs: 180_000, label: `the cluster; see ${logFile}` })

  const enter = [`--target=${daemon.pid}`, '--net']
  const ctr = [join(RUNTIME, 'usr/bin/ctr'), '--namespace=k8s.io', 'images', 'import', '--local', archive]
  await run({
    program: 'nsenter',
    args: [...enter, '--mount', `--pid=/proc/${daemon.pid}/ns/pid_for_children`, ...ctr],
  })

  const access = { kubeconfig: join(dir, 'kubeconfig'), context: 'test', prefix: ['nsenter', ...enter], home: dir }
  await createClient(access, 'default').apply(await describeStorage(dir))
  return access
}

async function describeStorage(dir: string): Promise<string> {
  const documents = [
    `
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer`,
  ]
  for (let number = 0; number < VOLUME_COUNT; number++) {
    const path = join(dir, 'volumes', String(number))
    await mkdir(path, { recursive: true })
    documents.push(`
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-${number} }
spec:
  storageClassName: local
  accessModes: [ReadWriteOnce]
  capacity: { storage: 50Gi }
  local: { path: ${path} }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] }`)
  }
  return documents.join('\n---')
}
