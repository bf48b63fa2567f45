/** Runs kubectl, Helm and Holdfast in one namespace of a test cluster. */
import { join } from 'node:path'
import { until } from '../../src/util/concurrency/wait.ts'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from '../toolbox/find.ts'
import { IMAGES, ROOT } from './images.ts'

/** How to reach a cluster. The user's current context is never used. */
export interface ClusterAccess {
  kubeconfig: string
  context: string
  /** The command that enters the cluster's network, if it has its own. */
  prefix: string[]
  /** A temporary folder for the caches of the clients. */
  home: string
}

export type NamespaceClient = ReturnType<typeof createClient>

const TIMEOUT_MS = 600_000

/** Polls until `check` returns a value other than false or undefined. */
export const waitFor = <T>(label: string, check: () => Promise<T | false | undefined>): Promise<T> =>
  until(check, { timeoutMs: TIMEOUT_MS, everyMs: 2_000, label })

/** Creates the clients for a namespace. Each returns the trimmed output, and throws if the command fails. */
export function createClient({ kubeconfig, context, prefix, home }: ClusterAccess, name: string) {
  const call = async (words: string[], stdin?: string) => {
    const [program = '', ...args] = [...prefix, ...words]
    const command = { program, args, stdin, env: { KUBECONFIG: kubeconfig, HOME: home } }
    const { exitCode, stdout, stderr } = await run(command, { timeoutMs: TIMEOUT_MS, accept: [...Array(256).keys()] })
    if (exitCode !== 0) throw new Error(`${words.slice(3).join(' ')} exited with ${exitCode}:\n${stdout}${stderr}`)
    return stdout.trim()
  }
  const kubectl = [findProgram('kubectl'), `--context=${context}`, `--namespace=${name}`]
  const helm = [findProgram('helm'), `--kube-context=${context}`, `--namespace=${name}`]
  const exec = (pod: string, ...args: string[]) => call([...kubectl, 'exec', pod, '--', ...args])
  return {
    name,
    exec,
    kubectl: (...args: string[]) => call([...kubectl, ...args]),
    helm: (...args: string[]) => call([...helm, ...args]),
    apply: (yaml: string) => call([...kubectl, 'apply', '--filename=-'], yaml),
    holdfast: (...args: string[]) => exec('deployment/holdfast', 'holdfast', ...args),
    sql: (statement: string) => exec('postgres-0', 'psql', '-Atq', '--dbname=shop', '--command', statement),
    /** Services are used by their addresses, because the cluster may have no DNS. */
    findAddress: (service: string) =>
      call([...kubectl, 'get', 'service', service, '--output=jsonpath={.spec.clusterIP}']),

    async create(): Promise<void> {
      await call([...kubectl, 'create', 'namespace', name])
      await call([...kubectl, 'label', 'namespace', name, 'pod-security.kubernetes.io/enforce=restricted'])
    },

    createSecret(files: Record<string, string>) {
      const secret = { apiVersion: 'v1', kind: 'Secret', metadata: { name: 'holdfast' }, stringData: files }
      return call([...kubectl, 'apply', '--filename=-'], JSON.stringify(secret))
    },

    /** Installs or upgrades the chart, and returns its notes. */
    install(values: object) {
      const [repository, tag] = IMAGES.holdfast.split(':')
      const args = ['upgrade', '--install', 'holdfast', join(ROOT, 'deploy/helm'), '--wait', '--values=-']
      const resources = { requests: { cpu: '100m' } }
      return call([...helm, ...args], JSON.stringify({ image: { repository, tag }, resources, ...values }))
    },
  }
}
