/** Tests the listings of `rclone serve s3`, which sorts objects by their modification time. */
import { PutObjectCommand } from '@aws-sdk/client-s3'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../../../scripts/toolbox/find.ts'
import { createShopClient } from '../../../../../scripts/sources/bucket.ts'
import { startRclone } from '../../../../../scripts/toolbox/rclone.ts'
import type { S3Endpoint } from '../../../../../scripts/toolbox/s3.ts'
import { keysIn } from '../../../../support/catalog.ts'
import { getAccess, openS3Store } from '../../../../support/s3-endpoint.ts'

describe.skipIf(!lookUpProgram('rclone-s3'))('a repository on rclone', () => {
  let server: S3Endpoint
  beforeAll(async () => {
    server = await startRclone()
  })
  afterAll(() => server?.stop())

  function openStore(bucket: string) {
    const store = openS3Store(server, bucket)
    onTestFinished(store.close)
    return store
  }

  it('has no pending uploads before its first upload', async () => {
    await server.createBucket('empty')
    expect(await Array.fromAsync(openStore('empty').pendingUploads(''))).toEqual([])
  })

  // With 1,100 objects, the first page is in key order, and the touched object is at the end of the second page.
  it.each([10, 1100])('lists %d objects in key order after one of them was touched', async (count) => {
    const bucket = `touched-${count}`
    const keys = Array.from({ length: count }, (_, number) => `log/${String(number).padStart(4, '0')}`)
    await server.createBucket(bucket)
    const client = createShopClient(getAccess(server))
    onTestFinished(() => client.destroy())
    for (const [number, Key] of keys.entries()) {
      // rclone takes the modification time of the file from this field.
      const Metadata = { mtime: String(1e9 + (number === 3 ? count : number)) }
      await client.send(new PutObjectCommand({ Bucket: bucket, Key, Body: 'x', Metadata }))
    }
    expect.soft(await keysIn(openStore(bucket), 'log/')).toEqual(keys)

    // Each page uses a new store, which knows nothing about the server yet.
    for (const [startAfter, first] of [
      [undefined, 0],
      ['log/0003', 4],
      ['log/0005', 6],
      ['log/0005x', 6],
    ] as const) {
      const page = await openStore(bucket).listPage?.('log/', startAfter)
      expect
        .soft(
          page?.objects.map(({ key }) => key),
          startAfter,
        )
        .toEqual(keys.slice(first))
    }
  })
})
