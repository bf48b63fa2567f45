/** Applies the Helm chart to a real API server, which runs no pods. `npm run kubernetes` runs them. */
import { writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, vi } from 'vitest'
import { findProgram, lookUpProgram } from '../../scripts/toolbox/find.ts'
import { type KubernetesServer, startKubernetes } from '../../scripts/toolbox/kubernetes.ts'
import { openApplication } from '../../src/applications/application.ts'
import { parseConfig } from '../../src/config/load.ts'
import { getConfigEntry } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { run } from '../../src/util/process/run.ts'
import { listRequiredQueues } from '../../src/temporal/task-queues.ts'
import { planSchedules } from '../../src/temporal/schedules.ts'

const ROOT = join(import.meta.dirname, '../..')
const EXAMPLE = `--values=${join(ROOT, 'deploy/helm/example-values.yaml')}`
const NAMESPACE = 'mind-production'

describe.skipIf(!['kube-apiserver', 'etcd', 'kubectl', 'helm'].every(lookUpProgram))('the Helm chart', () => {
  let server: KubernetesServer
  let config: Config
  const kubectl = async (...args: string[]) => (await server.kubectl('--namespace', NAMESPACE, ...args)).stdout
  const get = (object: string, path: string) => kubectl('get', object, '--output', `jsonpath={${path}}`)
  const render = async (...options: string[]) => {
    const args = ['template', 'holdfast', join(ROOT, 'deploy/helm'), '--namespace', NAMESPACE, ...options]
    return (await run({ program: findProgram('helm'), args })).stdout
  }
  async function apply(manifests: string, ...options: string[]): Promise<void> {
    const file = join(server.dir, 'manifests.yaml')
    await writeFile(file, manifests)
    await kubectl('apply', '--validate=strict', '--warnings-as-errors', '--filename', file, ...options)
  }

  beforeAll(async () => {
    server = await startKubernetes()
    await kubectl('create', 'namespace', NAMESPACE)
    await kubectl('create', 'deployment', 'mind-api', '--image', 'mind-api', '--replicas', '5')
    // The server enforces this level only for pods. For a Deployment it warns, which `apply` then treats as an error.
    await kubectl('label', 'namespace', NAMESPACE, 'pod-security.kubernetes.io/warn=restricted')
    await apply(await render(EXAMPLE))
    config = parseConfig(await get('configmap/holdfast', '.data.holdfast\\.yaml'), 'holdfast.yaml')
  })
  afterAll(async () => {
    vi.unstubAllEnvs()
    await server?.stop()
  })

  it('passes the level restricted as a single pod, and publishes only the page', async () => {
    const options = ['--set=repository=s3://backups,ingress.enabled=true,ingress.host=holdfast.example.com']
    await apply(await render(...options), '--dry-run=server')
    const manifests = await render(...options, '--set=serviceMonitor.enabled=true')
    expect(manifests).toContain('kind: ServiceMonitor')
    expect(manifests).not.toContain('7233')
  })

  it.each([
    ['secret=holdfast', '--set repository='],
    ['repositry=s3://backups', 'repositry'],
    ['temporal.address=temporal:7233', 'needs config'],
    ['config.sources.shop.driver=files,frequent=true', 'no effect together with config'],
    ['repository=s3://backups,dataWorkers=3', 'no effect without temporal.address'],
  ])('refuses the values %s', (values, message) => expect(render(`--set=${values}`)).rejects.toThrow(message))

  it('adds labels, annotations and a variable from a Secret to the pods', async () => {
    const variable = 'env.TEMPORAL_API_KEY.secretKeyRef'
    const values = `podLabels.team=data,podAnnotations.owner=ana,${variable}.name=temporal,${variable}.key=apiKey`
    await apply(await render(EXAMPLE, `--set=${values}`))
    const { metadata, spec } = JSON.parse(await get('statefulset/holdfast-data', '.spec.template'))
    expect(metadata).toMatchObject({ labels: { team: 'data' }, annotations: { owner: 'ana' } })
    const secretKeyRef = { name: 'temporal', key: 'apiKey' }
    expect(spec.containers[0].env).toContainEqual({ name: 'TEMPORAL_API_KEY', valueFrom: { secretKeyRef } })
  })

  it('tells a host worker the limit of its emptyDir', async () => {
    const limit = '.spec.template.spec.containers[0].env[?(@.name=="HOLDFAST_VOLUME_LIMIT")].value'
    const size = await get('deployment/holdfast-host-postgres', '.spec.template.spec.volumes[*].emptyDir.sizeLimit')
    expect(await get('deployment/holdfast-host-postgres', limit)).toBe(`/var/lib/holdfast:${size}`)
  })

  it('refuses a worker that could not be scheduled while its server is stopped', async () => {
    const affinity = 'hostWorkers.postgres.pod.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution'
    await expect(render(EXAMPLE, `--set=${affinity}[0].topologyKey=node`)).rejects.toThrow(
      'must not require another pod',
    )
  })

  it('has the schedules of the three CronJobs', () => {
    const backups = planSchedules(config).filter(({ workflowType }) => workflowType === 'backup')
    expect(backups.map(({ summary }) => summary)).toEqual([
      'scheduled of graph, hourly UTC',
      'full of postgres, daily 02:00 UTC',
      'scheduled of vectors, daily UTC',
    ])
  })

  it('runs a worker for every role that the configuration needs', async () => {
    const roles = await get(
      'deployments,statefulsets',
      '.items[*].spec.template.spec.containers[?(@.name=="worker")].args[2]',
    )
    expect(roles.split(/[ ,]/).sort()).toEqual(
      listRequiredQueues(config)
        .map((queue) => queue.roles)
        .sort(),
    )
    expect(await get('statefulset/holdfast-data', '.spec.replicas')).toBe('2')
  })

  it('lets the worker stop and start the application, but not read secrets or scale anything else', async () => {
    const kubeconfig = await server.writeKubeconfig('worker', (await kubectl('create', 'token', 'holdfast')).trim())
    vi.stubEnv('KUBECONFIG', kubeconfig)
    vi.stubEnv('HOME', dirname(kubeconfig))
    vi.stubEnv('PATH', `${dirname(findProgram('kubectl'))}:${process.env['PATH']}`)
    const { signal } = new AbortController()
    const application = openApplication(getConfigEntry('application', config.applications, 'mind-api'))
    const before = await application.inspect(signal)
    await application.stop(signal)
    expect(await get('deployment/mind-api', '.spec.replicas')).toBe('0')

    const started = application.start(before, signal)
    await expect.poll(() => get('deployment/mind-api', '.spec.replicas')).toBe('5')
    // The test reports the rollout in place of the missing controller.
    const status = { observedGeneration: 3, replicas: 5, updatedReplicas: 5, readyReplicas: 5, availableReplicas: 5 }
    await kubectl('patch', 'deployment/mind-api', '--subresource', 'status', '--patch', JSON.stringify({ status }))
    await started

    for (const args of ['get secrets', 'scale deployment/holdfast --replicas 0'])
      await expect(run({ program: 'kubectl', args: ['--namespace', NAMESPACE, ...args.split(' ')] })).rejects.toThrow(
        /forbidden/i,
      )
  })
})
