/**
 * A proxy can answer a listing request with status 200 and a body that is no listing. That must not count as the last
 * page.
 */
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { ListObjectVersionsCommand } from '@aws-sdk/client-s3'
import { describe, expect, it, onTestFinished } from 'vitest'
import { createAzureStore } from '../../../../src/repository/stores/azure/store.ts'
import { createS3Client } from '../../../../src/repository/stores/s3/client.ts'
import { incompleteListingError, readVersionPages } from '../../../../src/repository/stores/s3/pages.ts'
import { createS3Store } from '../../../../src/repository/stores/s3/store.ts'
import { listObjects } from '../../../../src/repository/stores/store.ts'

const S3 = {
  bucket: 'backups',
  region: 'us-east-1',
  prefix: '',
  credentials: { accessKeyId: 'test', secretAccessKey: 'test' },
}
const FIRST_S3_PAGE =
  '<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken></ListBucketResult>'
const NOT_A_LISTING = { code: 'STORE_UNSUPPORTED', message: expect.stringContaining('is not a listing') }

/** Answers successive requests with `bodies`, and returns the endpoint. */
async function serve(...bodies: string[]): Promise<string> {
  const server = createServer((_request, response) =>
    response.setHeader('content-type', 'application/xml').end(bodies.shift()),
  )
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => void server.close())
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`
}

describe.each(['', '<html><body>Maintenance</body></html>'])('the response %j', (body) => {
  it('fails a listing of S3 objects, as its first or as a later page', async () => {
    for (const endpoint of [await serve(body), await serve(FIRST_S3_PAGE, body)])
      await expect(listObjects(createS3Store({ ...S3, endpoint }), '')).rejects.toMatchObject(NOT_A_LISTING)
  })

  it('fails a listing of S3 versions', async () => {
    const client = createS3Client({ ...S3, endpoint: await serve(body) })
    const request = () => client.send(new ListObjectVersionsCommand({ Bucket: S3.bucket }))
    await expect(
      readVersionPages({ request, createError: incompleteListingError('hot', '') }).next(),
    ).rejects.toMatchObject(NOT_A_LISTING)
  })

  it('fails a listing of Azure blobs', async () => {
    const endpoint = `${await serve(body)}/test`
    const store = await createAzureStore({
      account: 'test',
      accountKey: 'dGVzdA==',
      container: 'backups',
      prefix: '',
      endpoint,
    })
    await expect(listObjects(store, '')).rejects.toThrow()
  })
})

it.each(['<IsTruncated>false</IsTruncated>', '<Name>backups</Name>'])(
  'accepts an empty S3 listing with only %s',
  async (field) => {
    const endpoint = await serve(`<ListBucketResult>${field}</ListBucketResult>`)
    expect(await listObjects(createS3Store({ ...S3, endpoint }), '')).toEqual([])
  },
)
