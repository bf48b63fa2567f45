/**
 * Counts the requests that `holdfast up` sends to a bucket with 20,000 recovery points, at rest and during a small
 * backup.
 */
import { once } from 'node:events'
import { writeFile } from 'node:fs/promises'
import { createServer, request } from 'node:http'
import type { AddressInfo } from 'node:net'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { Signer } from '../../src/repository/catalog/signing.ts'
import { startS3 } from '../toolbox/s3.ts'
import type { Bench } from './bench.ts'
import { type Installation, type InstalledPackage, startInstallation, type TinySource } from './installation.ts'
import { writeRecoveryPoints } from './large-repository.ts'
import { BUCKET } from './names.ts'
import { median, round } from './rows.ts'

const SCRAPE_INTERVAL_MS = 15_000
/**
 * Longer than the interval of the notifier, so that the status has caught up with the last backup before the count
 * begins.
 */
const SETTLE_MS = 75_000

export async function benchS3Requests(bench: Bench, installed: InstalledPackage, signer: Signer): Promise<void> {
  const { repository, folder, count } = await startCountedBucket(bench)
  bench.say('creating a bucket with 20,000 recovery points of 100 sources')
  const otherSources = await writeRecoveryPoints(folder, signer)
  bench.say('starting holdfast up with that bucket')
  const installation = await startInstallation(bench, installed, { name: 'large', repository, otherSources })
  await countAtRest(bench, installation, count)
  await countBackups(bench, installation, count)
}

/** A request to S3: `LIST` or its HTTP method, and the bytes of the response's body. */
export type CountedRequest = { kind: string; bytes: number }
/** Runs an action, and returns the S3 requests that were sent meanwhile. */
type RequestCounter = (action: () => Promise<unknown>) => Promise<CountedRequest[]>

async function countAtRest(
  { say, signal, rounds, add }: Bench,
  { pageUrl }: Installation,
  count: RequestCounter,
): Promise<void> {
  const closePage = new AbortController()
  const get = async (path: string) => {
    const response = await fetch(`${pageUrl}${path}`, { signal: AbortSignal.any([signal, closePage.signal]) })
    if (!response.ok) throw new Error(`${path} answered with status ${response.status}`)
    return response
  }
  const scrapeFor = async (ms: number) => {
    for (let scrape = 0; scrape < ms / SCRAPE_INTERVAL_MS; scrape++)
      await Promise.all([
        get('/metrics').then((response) => response.text()),
        delay(SCRAPE_INTERVAL_MS, undefined, { signal }),
      ])
  }
  try {
    await (await get('/')).text()
    // The stream ends with an error when the page is closed.
    void (await get('/events')).text().catch(() => {})
    say(`counting requests for ${rounds} min, after ${SETTLE_MS / 1000} s`)
    await scrapeFor(SETTLE_MS)
    const requests = await count(() => scrapeFor(rounds * 60_000))
    add({
      name: 'S3 requests per minute at rest, 20,000 recovery points',
      against: `none; counted for ${rounds} min with the notifier, an open page, and a metrics scrape every ${SCRAPE_INTERVAL_MS / 1000} s`,
      limit: describeRequests(requests),
      value: round(requests.length / rounds, 1),
      goal: 2,
      goalText: '2',
    })
  } finally {
    closePage.abort()
  }
}

async function countBackups({ rounds, add }: Bench, { backUp }: Installation, count: RequestCounter): Promise<void> {
  // The median is used, because the notifier's requests can coincide with a backup.
  const countTypical = async (source: TinySource) => {
    const samples: CountedRequest[][] = []
    for (let sample = 0; sample < 2 * rounds + 1; sample++) samples.push(await count(() => backUp(source)))
    return samples.find(({ length }) => length === median(samples.map((requests) => requests.length))) ?? []
  }
  const [plain, pruning] = [await countTypical('tiny'), await countTypical('pruned')]
  add({
    name: 'S3 requests for a small backup that also prunes a recovery point',
    against: 'none; counted in the same bucket, with the audit records',
    limit: `${describeRequests(pruning)}; ${plain.length} requests if nothing is pruned`,
    value: pruning.length,
    goal: 25,
    goalText: '25',
  })
}

export const describeRequests = (requests: CountedRequest[]): string =>
  [...Map.groupBy(requests, ({ kind }) => kind)].map(([kind, { length }]) => `${length} ${kind}`).join(', ') ||
  'no requests'

/**
 * Starts an S3 server with an empty bucket, behind a proxy that counts requests. `repository` has the settings for
 * holdfast.yaml. The server offers every file in `folder` as an object.
 */
export async function startCountedBucket(
  bench: Bench,
): Promise<{ repository: object; folder: string; count: RequestCounter }> {
  const s3 = await startS3({ program: 'versitygw', tls: false })
  bench.cleanup.add(() => s3.stop())
  await s3.createBucket(BUCKET)
  const { endpoint, count } = await startCountingProxy(bench, s3.port)

  const secretFile = join(bench.dir, 's3-secret')
  await writeFile(secretFile, s3.secretAccessKey, { mode: 0o600 })
  const credentials = { accessKeyId: s3.accessKeyId, secretAccessKey: `\${file:${secretFile}}` }
  const repository = { type: 's3', bucket: BUCKET, region: 'us-east-1', endpoint, ...credentials }
  return { repository, folder: join(s3.dir, 'data', BUCKET), count }
}

/** Starts an HTTP proxy in front of the S3 server on `port`. */
async function startCountingProxy(
  { cleanup }: Bench,
  port: number,
): Promise<{ endpoint: string; count: RequestCounter }> {
  const requests: CountedRequest[] = []
  const server = createServer((incoming, outgoing) => {
    const { method = '', url = '', headers } = incoming
    const counted = { kind: url.includes('prefix=') ? 'LIST' : method, bytes: 0 }
    requests.push(counted)
    const forwarded = request({ host: '127.0.0.1', port, method, path: url, headers }, (answer) =>
      answer
        .on('data', (chunk: Buffer) => {
          counted.bytes += chunk.length
        })
        .pipe(outgoing.writeHead(answer.statusCode ?? 502, answer.headers)),
    )
    incoming.pipe(forwarded.once('error', () => outgoing.destroy()))
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  cleanup.add(async () => server.close().closeAllConnections())
  const count: RequestCounter = async (action) => {
    const before = requests.length
    await action()
    return requests.slice(before)
  }
  return { endpoint: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, count }
}
