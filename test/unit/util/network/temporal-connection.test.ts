/**
 * Tests failed calls to Temporal. A stand-in replaces the Temporal server, because a real one cannot fail a chosen
 * call.
 */
import { once } from 'node:events'
import { createServer } from 'node:http2'
import type { AddressInfo } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import {
  connectClient,
  missingNamespace,
  openConnection,
  temporalUnreachableError,
} from '../../../../src/util/network/temporal-connection.ts'

const GRPC = { ok: 0, cancelled: 1, deadlineExceeded: 4, notFound: 5, unimplemented: 12, unavailable: 14 }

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

it.each([
  ['ok', 'retried'],
  ['deadlineExceeded', 'retried'],
  ['notFound', 'CONFIG_INVALID'],
] as const)('if DescribeNamespace answers %s, "namespace not found" is %s', async (described, expected) => {
  const statuses: Record<string, number[]> = {
    DescribeTaskQueue: [GRPC.notFound],
    DescribeNamespace: [GRPC[described]],
  }
  const server = createServer().on('stream', (stream, headers) => {
    const status = statuses[String(headers[':path']).replace(/.*\//, '')]?.shift() ?? GRPC.ok
    stream.on('error', () => {}).respond({ 'content-type': 'application/grpc' }, { waitForTrailers: true })
    stream.on('wantTrailers', () =>
      stream.sendTrailers({ 'grpc-status': status, 'grpc-message': 'Namespace default is not found.' }),
    )
    // Five zero bytes are an empty gRPC message.
    stream.resume().end(Buffer.alloc(status === GRPC.ok ? 5 : 0))
  })
  onTestFinished(() => void server.close())
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const client = await connectClient({
    address: `127.0.0.1:${(server.address() as AddressInfo).port}`,
    namespace: 'default',
  })
  onTestFinished(() => client.connection.close())
  const outcome = client.workflowService.describeTaskQueue({}).then(
    () => 'retried',
    (error: unknown) => missingNamespace(error)?.code,
  )
  expect(await outcome).toBe(expected)
})

it('advises starting a local Temporal only if nothing listens on its port', async () => {
  const server = createServer()
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const address = `127.0.0.1:${(server.address() as AddressInfo).port}`
  const whileListening = temporalUnreachableError(address, 'timeout')
  await new Promise((resolve) => server.close(resolve))
  expect(whileListening.next).not.toContain('holdfast up')
  expect(temporalUnreachableError(address, 'timeout').next).toContain('start it: holdfast up')
})
