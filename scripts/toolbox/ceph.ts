/**
 * Starts the smallest Ceph cluster that serves S3: one monitor, one storage daemon (OSD) that keeps its data in memory,
 * and the RADOS gateway. Many hosting companies offer S3 through this gateway.
 */
import { randomBytes, randomUUID } from 'node:crypto'
import { globSync, realpathSync } from 'node:fs'
import { mkdir, writeFile } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { type Certificate, createCertificate } from './certificate.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { ensureBucket, isHealthy, type S3Endpoint } from './s3.ts'
import { createServerDir, type Server, startServer } from './server.ts'

export interface CephGateway extends S3Endpoint {
  /** Limits the size of an existing bucket, in bytes. Ceph rounds the size of each object up to 4 KiB. */
  setQuota(bucket: string, bytes: number): Promise<void>
}

/** Starts the cluster in a temporary folder, and resolves once its gateway accepts the keys over HTTPS. */
export async function startCeph(program: 'ceph-18' | 'ceph-20'): Promise<CephGateway> {
  const root = resolve(realpathSync(findProgram(program)), '../../..')
  const { dir, remove } = await createServerDir(undefined, 'holdfast-ceph-')
  const servers: Server[] = []
  const stop = async () => {
    for (const server of servers.splice(0).reverse()) await server.stop()
    await remove()
  }

  // Ceph's libraries name their folder on the system, and only LD_LIBRARY_PATH takes precedence over that. It is set
  // through `env`, because the wrappers with which Holdfast starts a program cannot use this C library.
  const libraries = globSync(['usr/lib/*-linux-gnu', 'usr/lib/*-linux-gnu/ceph'], { cwd: root })
  const configFile = join(dir, 'ceph.conf')
  const variables = [
    `CEPH_CONF=${configFile}`,
    `LD_LIBRARY_PATH=${libraries.map((path) => join(root, path)).join(':')}`,
  ]
  const toCommand = (name: string, ...args: string[]) => ({
    program: 'env',
    args: [...variables, join(root, 'usr/bin', name), ...args],
  })
  const admin = (...args: string[]) => run(toCommand('radosgw-admin', ...args))
  const startDaemon = async (name: string, args: string[], isReady = async () => true) => {
    const [command, logFile] = [toCommand(name, '-f', ...args), join(dir, `${name}.log`)]
    servers.push(
      await startServer({ what: `${name} of ${program}`, command, logFile, isReady, cleanUp: async () => {} }),
    )
  }

  try {
    for (const name of ['mon', 'osd', 'tls']) await mkdir(join(dir, name))
    const certificate = await createCertificate(join(dir, 'tls'))
    const [id, port, monitor] = [randomUUID(), await freePort(), `v2:127.0.0.1:${await freePort()}`]
    await writeFile(configFile, formatConfig({ root, dir, id, port, monitor, certificate }))

    // Without authentication, the OSD registers itself and the gateway creates its pools. Both wait for the monitor.
    const monitorMap = join(dir, 'monmap')
    await run(toCommand('monmaptool', '--create', '--fsid', id, '--addv', 'a', `[${monitor}]`, monitorMap))
    await run(toCommand('ceph-mon', '-i', 'a', '--mkfs', '--monmap', monitorMap))
    await startDaemon('ceph-mon', ['-i', 'a'])
    await run(toCommand('ceph-osd', '-i', '0', '--mkfs', '--no-mon-config'))
    await startDaemon('ceph-osd', ['-i', '0'])
    const access = {
      endpoint: `https://127.0.0.1:${port}`,
      caFile: certificate.caFile,
      accessKeyId: 'test',
      secretAccessKey: randomBytes(20).toString('hex'),
    }
    await startDaemon('radosgw', [], () => isHealthy(access.endpoint, access.caFile))

    const keys = ['--access-key', access.accessKeyId, '--secret-key', access.secretAccessKey]
    await admin('user', 'create', '--uid', 'test', '--display-name', 'test', ...keys)
    return {
      ...access,
      stop,
      createBucket: (name, options) => ensureBucket(access, name, options?.objectLock ?? false),
      async setQuota(bucket, bytes) {
        const scope = ['--bucket', bucket, '--quota-scope', 'bucket']
        await admin('quota', 'set', ...scope, '--max-size', String(bytes))
        await admin('quota', 'enable', ...scope)
      },
    }
  } catch (error) {
    await stop()
    throw error
  }
}

interface ClusterSettings {
  /** The directory into which the Debian packages were unpacked. */
  root: string
  dir: string
  id: string
  port: number
  /** The address of the monitor, such as `v2:127.0.0.1:20001`. */
  monitor: string
  certificate: Certificate
}

function formatConfig({ root, dir, id, port, monitor, certificate }: ClusterSettings): string {
  const findFolder = (name: string) => join(root, globSync(`usr/lib/**/${name}`, { cwd: root })[0] ?? name)
  return `[global]
fsid = ${id}
mon host = ${monitor}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr1 = false
ms mon client mode = crc
auth cluster required = none
auth service required = none
auth client required = none
run dir = ${dir}
admin socket =
log file = ${dir}/$name.log
mon cluster log file = ${dir}/cluster.log
mon data = ${dir}/mon
mon data avail crit = 1
paxos propose interval = 0.01
osd data = ${dir}/osd
osd objectstore = memstore
memstore device bytes = ${4 * 1024 ** 3}
# There is one OSD, and no manager that could scale the pools.
osd pool default size = 1
osd pool default pg num = 1
osd pool default pgp num = 1
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
# By default, Ceph loads its plugins from folders of the system.
osd class dir = ${findFolder('rados-classes')}
erasure code dir = ${findFolder('erasure-code')}
plugin dir = ${dirname(findFolder('erasure-code'))}
rgw data = ${dir}
rgw thread pool size = 16
rgw frontends = beast ssl_endpoint=127.0.0.1:${port} ssl_certificate=${certificate.certFile} ssl_private_key=${certificate.keyFile}
`
}
