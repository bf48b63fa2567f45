/**
 * Tests closing a Temporal connection. A stand-in replaces the Temporal server, because a real one cannot fail a chosen
 * call.
 */
import { once } from 'node:events'
import { createServer } from 'node:http2'
import type { AddressInfo } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { openConnection } from '../../../../src/util/network/temporal-connection.ts'

const GRPC = { cancelled: 1, unimplemented: 12, unavailable: 14 }

it('retries a failed call, and cancels the call instead of crashing if the connection is closed meanwhile', async () => {
  let attempts = 0
  const server = createServer().on('stream', (stream, headers) => {
    const isHandshake = String(headers[':path']).endsWith('/GetSystemInfo')
    if (!isHandshake) attempts++
    const status = isHandshake ? GRPC.unimplemented : GRPC.unavailable
    stream
      .on('error', () => {})
      .respond({ 'content-type': 'application/grpc', 'grpc-status': status }, { endStream: true })
  })
  onTestFinished(() => void server.close())
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const connection = await openConnection({ address: `127.0.0.1:${(server.address() as AddressInfo).port}` })
  const describe = () => connection.workflowService.describeNamespace({ namespace: 'default' })

  const pending = describe().catch((error: unknown) => error)
  await expect.poll(() => attempts).toBeGreaterThan(1)
  await connection.close()
  expect(await pending).toMatchObject({ code: GRPC.cancelled })
  await expect(describe()).rejects.toMatchObject({ code: GRPC.cancelled })
})
