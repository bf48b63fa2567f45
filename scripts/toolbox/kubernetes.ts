/** Starts a Kubernetes API server with its etcd. It has no controllers and no nodes, so it runs no pods. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run, type RunResult } from '../../src/util/process/run.ts'
import { probeListener } from '../../src/util/concurrency/wait.ts'
import { createCertificate } from './certificate.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { createServerDir, type Server, startServer } from './server.ts'

export interface KubernetesServer extends Server {
  /** A temporary folder that is removed with the server. */
  dir: string
  /** Writes a kubeconfig file for the holder of `token`, and returns its path. */
  writeKubeconfig(name: string, token: string): Promise<string>
  /** Runs kubectl as the cluster's administrator. */
  kubectl(...args: string[]): Promise<RunResult>
}

/** Starts the server with role-based access control, and resolves when it is ready. */
export async function startKubernetes(): Promise<KubernetesServer> {
  const { dir, remove } = await createServerDir(undefined, 'holdfast-kubernetes-')
  const [port, etcdPort, peerPort] = [await freePort(), await freePort(), await freePort()]
  const { caFile, certFile, keyFile } = await createCertificate(dir)
  const writeKubeconfig = async (name: string, token: string) => {
    const clusters = [{ name, cluster: { server: `https://127.0.0.1:${port}`, 'certificate-authority': caFile } }]
    const contexts = [{ name, context: { cluster: name, user: name } }]
    const config = {
      apiVersion: 'v1',
      kind: 'Config',
      clusters,
      users: [{ name, user: { token } }],
      contexts,
      'current-context': name,
    }
    await writeFile(join(dir, `${name}.json`), JSON.stringify(config))
    return join(dir, `${name}.json`)
  }
  const adminToken = crypto.randomUUID()
  await writeFile(join(dir, 'tokens.csv'), `${adminToken},admin,admin,system:masters\n`)
  const env = { KUBECONFIG: await writeKubeconfig('admin', adminToken), HOME: dir }
  const kubectl = (...args: string[]) => run({ program: findProgram('kubectl'), args, env })

  const etcdUrl = `http://127.0.0.1:${etcdPort}`
  const etcdArgs = [
    '--listen-client-urls',
    etcdUrl,
    '--advertise-client-urls',
    etcdUrl,
    '--listen-peer-urls',
    `http://127.0.0.1:${peerPort}`,
  ]
  const etcd = await startServer({
    what: 'etcd',
    command: { program: findProgram('etcd'), args: etcdArgs, cwd: dir },
    logFile: join(dir, 'etcd.log'),
    isReady: async () => (await probeListener('127.0.0.1', etcdPort)) === 'yes',
    cleanUp: remove,
  })
  const args = [
    ...[
      '--bind-address=127.0.0.1',
      `--secure-port=${port}`,
      `--tls-cert-file=${certFile}`,
      `--tls-private-key-file=${keyFile}`,
    ],
    ...['--advertise-address=127.0.0.1', '--endpoint-reconciler-type=none', '--service-cluster-ip-range=10.0.0.0/24'],
    ...[`--etcd-servers=${etcdUrl}`, '--authorization-mode=RBAC', '--token-auth-file=tokens.csv'],
    ...[
      '--service-account-issuer=https://test',
      `--service-account-key-file=${certFile}`,
      `--service-account-signing-key-file=${keyFile}`,
    ],
  ]
  const server = await startServer({
    what: 'the Kubernetes API server',
    command: { program: findProgram('kube-apiserver'), args, cwd: dir },
    logFile: join(dir, 'apiserver.log'),
    isReady: async () =>
      (await probeListener('127.0.0.1', port)) === 'yes' &&
      kubectl('get', '--raw', '/readyz').then(Boolean, () => false),
    cleanUp: etcd.stop,
  })
  return { ...server, dir, writeKubeconfig, kubectl }
}
