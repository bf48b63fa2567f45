/** Tests the diagnosis of a failed TLS connection. An HTTP/2 server stands in for Temporal, which only a cluster serves with TLS. */
import { once } from 'node:events'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { createSecureServer, createServer, type SecureServerOptions } from 'node:http2'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, onTestFinished, test } from 'vitest'
import { createCertificate } from '../../scripts/toolbox/certificate.ts'
import { findTlsProblem } from '../../src/util/network/temporal-tls.ts'

let dir: string
let files: { ca: Buffer; cert: Buffer; key: Buffer }
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-tls-'))
  const { caFile, certFile, keyFile } = await createCertificate(dir)
  files = { ca: await readFile(caFile), cert: await readFile(certFile), key: await readFile(keyFile) }
})
afterAll(() => rm(dir, { recursive: true, force: true }))

async function listen(tls?: SecureServerOptions) {
  const server = (tls ? createSecureServer({ ...files, ...tls }) : createServer()).on('sessionError', () => {})
  onTestFinished(() => void server.close())
  await once(server.listen(0, '127.0.0.1'), 'listening')
  return { host: '127.0.0.1', port: (server.address() as AddressInfo).port }
}

test('names the variable for a private authority', async () => {
  const server = await listen({})
  expect((await findTlsProblem(server, { tls: true }))?.next).toContain('TEMPORAL_TLS_SERVER_CA_CERT_PATH')
  expect(await findTlsProblem(server, { tls: { serverRootCACertificate: files.ca } })).toBeUndefined()
})

test('names the variables for a client certificate', async () => {
  const server = await listen({ requestCert: true, rejectUnauthorized: true })
  const problem = await findTlsProblem(server, { tls: { serverRootCACertificate: files.ca } })
  expect(problem?.next).toContain('TEMPORAL_TLS_CLIENT_CERT_PATH')
})

test('names the variable for a certificate with another name', async () => {
  const tls = { serverRootCACertificate: files.ca, serverNameOverride: 'temporal.example.com' }
  expect((await findTlsProblem(await listen({}), { tls }))?.next).toContain('TEMPORAL_TLS_SERVER_NAME')
})

test('says if only one side uses TLS', async () => {
  expect((await findTlsProblem(await listen({}), {}))?.reason).toBe('it requires TLS')
  expect((await findTlsProblem(await listen(), { tls: true }))?.reason).toContain('it does not use TLS')
  expect(await findTlsProblem(await listen(), {})).toBeUndefined()
})
