/**
 * Replaces an S3 server with a plain HTTP server, because SeaweedFS rejects an Expires header that is not a date, and
 * MinIO drops it.
 */
import { once } from 'node:events'
import { createServer, type IncomingHttpHeaders } from 'node:http'
import type { AddressInfo } from 'node:net'
import { PutObjectCommand } from '@aws-sdk/client-s3'
import { expect, it, onTestFinished } from 'vitest'
import { sendHeadersVerbatim, verbatimExpires } from '../../../../src/drivers/bucket/verbatim-headers.ts'
import { createS3Client } from '../../../../src/repository/stores/s3/client.ts'

it.each(['never', '0'])('sends Expires: %s and a file name in Latin-1 unchanged', async (expires) => {
  let received: IncomingHttpHeaders = {}
  const server = createServer(({ headers }, response) => {
    received = headers
    response.end()
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const client = createS3Client({
    bucket: 'b',
    region: 'r',
    prefix: '',
    endpoint,
    credentials: { accessKeyId: 'a', secretAccessKey: 's' },
  })
  onTestFinished(() => {
    client.destroy()
    server.close()
  })
  sendHeadersVerbatim(client)
  const ContentDisposition = 'attachment; filename="Gr\xfc\xdfe.txt"'
  const object = { Bucket: 'shop', Key: 'k', Body: Buffer.from('data') }
  await client.send(new PutObjectCommand({ ...object, ContentDisposition, Expires: verbatimExpires(expires) }))
  expect(received).toMatchObject({ expires, 'content-disposition': ContentDisposition })
  expect(received.authorization).not.toContain('content-disposition')
})
