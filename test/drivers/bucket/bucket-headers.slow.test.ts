/**
 * Headers of objects survive a backup and a restore byte for byte. curl writes and reads them, because the SDK would
 * alter them.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { PutBucketVersioningCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { SHOP_BUCKET } from '../../../scripts/sources/bucket.ts'
import { run } from '../../../src/util/process/run.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import { type Bench, openBench } from '../../support/bucket.ts'

const toUtf8Bytes = (text: string) => Buffer.from(text).toString('latin1')
const HEADERS_BY_KEY: Record<string, Record<string, string>> = {
  spelling: {
    'cache-control': 'max-age=0,no-store',
    'content-type': 'Text/Plain;Charset="x"',
    'content-language': 'de, en',
  },
  // That day was a Sunday.
  weekday: { expires: 'Mon, 06 Nov 1994 08:49:37 GMT' },
  utf8: {
    'content-disposition': toUtf8Bytes('attachment; filename="Grüße €.txt"'),
    'x-amz-meta-author': toUtf8Bytes('Zoë'),
  },
}
// This object is written and copied in parts.
HEADERS_BY_KEY['large'] = { ...HEADERS_BY_KEY['weekday'], ...HEADERS_BY_KEY['utf8'] }

let bench: Bench
/** Sends a signed request for an object, and returns the headers of the response. */
async function curl(
  path: string,
  args: string[],
  headers: Record<string, string> = {},
): Promise<Record<string, string>> {
  const { endpoint, caFile = '', accessKeyId, secretAccessKey } = bench.shop.access
  const [sent, received] = [join(bench.shop.scratchRoot, 'sent'), join(bench.shop.scratchRoot, 'received')]
  const lines = Object.entries({ ...headers, 'x-amz-content-sha256': 'UNSIGNED-PAYLOAD' }).map(
    (header) => `${header.join(': ')}\n`,
  )
  await writeFile(sent, lines.join(''), 'latin1')
  const login = [
    '--aws-sigv4',
    'aws:amz:us-east-1:s3',
    '--user',
    `${accessKeyId}:${secretAccessKey}`,
    '--cacert',
    caFile,
  ]
  await run({
    program: 'curl',
    args: ['-fsS', '--noproxy', '*', ...login, '-H', `@${sent}`, '-D', received, ...args, `${endpoint}/${path}`],
  })
  const pairs = (await readFile(received, 'latin1')).matchAll(/^([\w-]+): (.*)\r$/gm)
  return Object.fromEntries(Array.from(pairs, ([, name = '', value = '']) => [name.toLowerCase(), value]))
}
const readHeaders = async (folder: string) =>
  Object.fromEntries(
    await Array.fromAsync(Object.keys(HEADERS_BY_KEY), async (key) => [key, await curl(`${folder}/h/${key}`, ['-I'])]),
  )

beforeAll(async () => {
  bench = await openBench(0)
  await bench.shop.createBucket('copies')
  await bench.shop.client.send(
    new PutBucketVersioningCommand({ Bucket: 'copies', VersioningConfiguration: { Status: 'Enabled' } }),
  )
  // SeaweedFS rejects an Expires header that is not a date.
  if (!/seaweedfs/i.test((await curl(SHOP_BUCKET, ['-I']))['server'] ?? ''))
    Object.assign(HEADERS_BY_KEY, { never: { expires: 'never' }, zero: { expires: '0' } })
  const large = join(bench.shop.scratchRoot, 'large')
  await writeFile(large, Buffer.alloc(6_000_000, 'x'))
  for (const [key, headers] of Object.entries(HEADERS_BY_KEY))
    await curl(
      `${SHOP_BUCKET}/h/${key}`,
      ['-X', 'PUT', '--data-binary', key === 'large' ? `@${large}` : 'data'],
      headers,
    )
  expect(await readHeaders(SHOP_BUCKET)).toMatchObject(HEADERS_BY_KEY)
})
afterAll(() => bench?.close())

const OTHER_KEYS = { accessKeyId: 'other accessKeyId', secretAccessKey: 'other secretAccessKey' }

it.each([
  ['repository', {}],
  ['server-side-copy', { copyTo: { bucket: 'copies', prefix: 'server-side-copy/' } }],
  ['streamed-copy', { copyTo: { bucket: 'copies', prefix: 'streamed-copy/', ...OTHER_KEYS } }],
])('keeps headers that are invalid or not ASCII: %s', async (name, settings) => {
  const driver = bench.shop.driver({ prefix: 'h/', partSize: '5MB', copyPartSize: '5MB', ...settings })
  const manifest = await takePoint(driver, bench.repository, nextRequest())
  if ('copyTo' in settings) expect(await readHeaders(`copies/${name}`)).toMatchObject(HEADERS_BY_KEY)
  await bench.restoreInPlace(driver, manifest, { into: `${SHOP_BUCKET}/${name}/` })
  expect(await readHeaders(`${SHOP_BUCKET}/${name}`)).toMatchObject(HEADERS_BY_KEY)
})
