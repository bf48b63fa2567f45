/** Applies deploy/kubernetes to a real API server, which runs no pods. */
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

const MANIFESTS = join(import.meta.dirname, '../../deploy/kubernetes')
const NAMESPACE = 'mind-production'

describe.skipIf(!['kube-apiserver', 'etcd', 'kubectl'].every(lookUpProgram))('the Kubernetes manifests', () => {
  let server: KubernetesServer
  let config: Config
  const kubectl = async (...args: string[]) => (await server.kubectl('--namespace', NAMESPACE, ...args)).stdout
  const get = (object: string, path: string) => kubectl('get', object, '--output', `jsonpath={${path}}`)

  beforeAll(async () => {
    server = await startKubernetes()
    await kubectl('create', 'namespace', NAMESPACE)
    await kubectl('create', 'deployment', 'mind-api', '--image', 'mind-api', '--replicas', '5')
    // The server enforces this level only for pods. For a Deployment it warns, which `apply` then treats as an error.
    await kubectl('label', 'namespace', NAMESPACE, 'pod-security.kubernetes.io/warn=restricted')
    await kubectl('apply', '--validate=strict', '--warnings-as-errors', '--filename', MANIFESTS)
    config = parseConfig(await get('configmap/holdfast', '.data.holdfast\\.yaml'), 'holdfast.yaml')
  })
  afterAll(async () => {
    vi.unstubAllEnvs()
    await server?.stop()
  })

  it('have the schedules of the three CronJobs', () => {
    const backups = planSchedules(config).filter(({ workflowType }) => workflowType === 'backup')
    expect(backups.map(({ summary }) => summary)).toEqual([
      'scheduled of graph, hourly UTC',
      'full of postgres, daily 02:00 UTC',
      'scheduled of vectors, daily UTC',
    ])
  })

  it('run a worker for every role that the configuration needs', async () => {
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

  it('let the worker stop and start the application, but not read secrets or scale anything else', async () => {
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
