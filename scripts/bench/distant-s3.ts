/** Starts an S3 server whose answers arrive as late as those from another data center. */
import { once } from 'node:events'
import { writeFile } from 'node:fs/promises'
import { type AddressInfo, connect, createServer } from 'node:net'
import { join } from 'node:path'
import type { BackrestRepo } from '../toolbox/pgbackrest.ts'
import { startS3 } from '../toolbox/s3.ts'
import type { Bench } from './bench.ts'
import { BUCKET } from './names.ts'

const LATENCY_MS = 30

/** A store. `create` returns the settings of Holdfast and pgBackRest for a new repository in it. */
export interface BenchStore {
  label: string
  create(name: string): Promise<{ holdfast: object; pgbackrest: BackrestRepo }>
}

export async function openDistantS3(bench: Bench): Promise<BenchStore> {
  const s3 = await startS3({ program: 'versitygw', dir: join(bench.dir, 's3') })
  bench.cleanup.add(() => s3.stop())
  await s3.createBucket(BUCKET)
  const secretFile = join(bench.dir, 's3-secret')
  await writeFile(secretFile, s3.secretAccessKey)
  const endpoint = `https://127.0.0.1:${await startDelayingProxy(bench, s3.port)}`
  const shared = { type: 's3', bucket: BUCKET, endpoint, caFile: s3.caFile, accessKeyId: s3.accessKeyId } as const
  return {
    label: `S3 with ${LATENCY_MS} ms of latency`,
    create: async (name) => ({
      holdfast: { ...shared, prefix: `${name}/`, secretAccessKey: `\${file:${secretFile}}` },
      pgbackrest: { ...shared, path: `/${name}`, secretAccessKey: s3.secretAccessKey },
    }),
  }
}

/** Starts a TCP proxy that delays the server's bytes without limiting their rate. Returns its port. */
async function startDelayingProxy({ cleanup }: Bench, port: number): Promise<number> {
  const proxy = createServer({ noDelay: true }, (client) => {
    const server = connect({ host: '127.0.0.1', port, noDelay: true })
    client.on('error', () => server.destroy()).pipe(server)
    server.on('data', (chunk) => setTimeout(() => client.write(chunk), LATENCY_MS))
    server.on('end', () => setTimeout(() => client.end(), LATENCY_MS))
    server.on('error', () => client.destroy())
  })
  await once(proxy.listen(0, '127.0.0.1'), 'listening')
  cleanup.add(async () => void proxy.close())
  return (proxy.address() as AddressInfo).port
}
