/** `npm run kubernetes`: installs the Helm chart in a cluster with real pods, and backs up and restores there. */
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { parseArgs } from 'node:util'
import { formatErrorChain } from '../error-chain.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { openPodman } from '../toolbox/podman.ts'
import { KUBERNETES_CLIENTS, KUBERNETES_NODE_PROGRAMS } from '../toolbox/programs.ts'
import { requireOwnCluster, startCluster } from './cluster.ts'
import { buildImages, IMAGES } from './images.ts'
import { type ClusterAccess, createClient } from './namespace.ts'
import { SCENARIOS } from './scenarios.ts'
import { S3_KEYS, startS3 } from './servers.ts'

const USAGE = `npm run kubernetes [-- SCENARIO …] [--kubeconfig FILE --context NAME] [--keep]
By default, builds the images and starts a cluster of its own, which needs root and cgroup v1.
  --kubeconfig, --context  use this test cluster of one node instead. It must have the images
                           ${IMAGES.holdfast} and ${IMAGES.servers}
  --keep                   at the end, keep the pods running until Ctrl-C
Scenarios: ${Object.keys(SCENARIOS).join(', ')}
`
const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    kubeconfig: { type: 'string' },
    context: { type: 'string' },
    keep: { type: 'boolean' },
    help: { type: 'boolean' },
  },
})
const { kubeconfig, context } = values
if (values.help || !kubeconfig !== !context || positionals.some((name) => !(name in SCENARIOS))) {
  process.stdout.write(USAGE)
  process.exit(values.help ? 0 : 2)
}

const say = (line: string) => void process.stdout.write(`${process.uptime().toFixed(0).padStart(5)} s  ${line}\n`)
const interrupted = Promise.withResolvers<undefined>()
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => interrupted.resolve(undefined))
const cleanup = createCleanup()
const dir = await mkdtemp(join(tmpdir(), 'holdfast-k8s-'))
cleanup.add(() => rm(dir, { recursive: true, force: true }))

async function openCluster(): Promise<ClusterAccess> {
  await ensureToolbox({ only: KUBERNETES_CLIENTS, progress: say })
  if (kubeconfig && context) return { kubeconfig: resolve(kubeconfig), context, prefix: [], home: dir }

  requireOwnCluster()
  await ensureToolbox({ only: KUBERNETES_NODE_PROGRAMS, progress: say })
  say('building the images')
  const podman = await openPodman(dir)
  const archive = join(dir, 'images.tar')
  await buildImages(podman, dir)
  await podman.run('save', '--multi-image-archive', '--output', archive, ...Object.values(IMAGES))

  say('starting the cluster')
  await mkdir(join(dir, 'node'))
  return startCluster(join(dir, 'node'), archive, cleanup)
}

/** Returns true if all scenarios pass. */
async function runScenarios(): Promise<boolean> {
  const access = await openCluster()
  say(`to inspect it: ${access.prefix.join(' ')} kubectl --kubeconfig ${access.kubeconfig} --context ${access.context}`)
  const createNamespace = async (name: string) => {
    const namespace = createClient(access, `holdfast-${name}-${crypto.randomUUID().slice(0, 6)}`)
    await namespace.create()
    cleanup.add(
      async () =>
        void (await namespace.kubectl('delete', 'namespace', namespace.name, '--ignore-not-found', '--wait=false')),
    )
    return namespace
  }
  const s3 = await startS3(await createNamespace('s3'))

  const selected = Object.entries(SCENARIOS).filter(([name]) => positionals.length === 0 || positionals.includes(name))
  let passed = 0
  for (const [name, scenario] of selected) {
    const namespace = await createNamespace(name)
    try {
      await s3.setSecretKey(S3_KEYS.secretAccessKey)
      await scenario({ namespace, s3, say: (line) => say(`${name}: ${line}`) })
      passed += 1
    } catch (error) {
      const logs = ['logs', '--selector=app.kubernetes.io/name=holdfast', '--all-containers', '--prefix', '--tail=15']
      say(`${name} FAILED: ${formatErrorChain(error)}`)
      for (const args of [['get', 'pods'], logs]) say(await namespace.kubectl(...args).catch(String))
    }
  }
  say(`${passed} of ${selected.length} scenarios passed`)
  return passed === selected.length
}

const hasPassed = await Promise.race([
  runScenarios().catch((error) => say(formatErrorChain(error))),
  interrupted.promise,
])
if (values.keep) {
  // A signal handler alone does not keep the process alive.
  setInterval(() => {}, 60_000)
  await interrupted.promise
}
await cleanup.end()
process.exit(hasPassed ? 0 : 1)
