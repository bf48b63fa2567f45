import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { findProgram } from '../../../../scripts/toolbox/find.ts'
import { run } from '../../../../src/util/process/run.ts'
import { readCertificateExpiries } from '../../../../src/monitoring/status/certificates.ts'

const DAY_MS = 86_400_000
let dir: string
const pem: Record<number, string> = {}
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-certificates-'))
  const key = [
    '-newkey',
    'ec',
    '-pkeyopt',
    'ec_paramgen_curve:prime256v1',
    '-nodes',
    '-keyout',
    join(dir, 'key'),
    '-subj',
    '/CN=test',
  ]
  for (const days of [10, 400]) {
    const { stdout } = await run({
      program: findProgram('openssl'),
      args: ['req', '-x509', ...key, '-days', String(days)],
    })
    pem[days] = stdout
  }
})
afterAll(() => rm(dir, { recursive: true, force: true }))

it('reads the expiry dates of certificate files anywhere in the configuration', async () => {
  const [own, authorities] = [join(dir, 'own.pem'), join(dir, 'authorities.pem')]
  await writeFile(own, `${pem[10]}${pem[400]}`)
  await writeFile(authorities, `${pem[10]}${pem[400]}`)
  const config = {
    repositories: { hot: { caFile: authorities } },
    sources: { cache: { tls: { certFile: own, caFile: join(dir, 'gone') } } },
  }
  const seen = await readCertificateExpiries(config, { TEMPORAL_TLS_CLIENT_CERT_PATH: own })
  const days = seen.map(({ file, endsAt }) => [file, Math.round((Date.parse(endsAt) - Date.now()) / DAY_MS)])
  // In a certificate chain, the first (leaf) certificate counts. In a CA bundle, the latest expiry counts, because one
  // CA succeeds another.
  expect(days).toEqual([
    [own, 10],
    [authorities, 400],
  ])
})

it('a malformed certificate does not hide the expiry of the other files', async () => {
  const [malformed, valid] = [join(dir, 'malformed.pem'), join(dir, 'valid.pem')]
  await writeFile(malformed, '-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n')
  await writeFile(valid, pem[10] ?? '')
  expect(await readCertificateExpiries({ tls: { certFile: valid, caFile: malformed } }, {})).toMatchObject([
    { file: valid },
  ])
})

it('a malformed certificate does not hide the other certificates of its file', async () => {
  const bundle = join(dir, 'bundle.pem')
  await writeFile(bundle, `-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n${pem[10]}`)
  expect(await readCertificateExpiries({ tls: { caFile: bundle } }, {})).toMatchObject([{ file: bundle }])
})
