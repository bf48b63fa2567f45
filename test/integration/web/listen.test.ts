import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { parseConfig } from '../../../src/config/load.ts'
import { requestText } from '../../../src/util/network/http.ts'
import { startWebServer } from '../../../src/web/listen.ts'

it('serves a renewed certificate without a restart', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-listen-'))
  const text = `
repositories: {}
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
access: { sessionsDir: ${dir}/sessions }
sources: {}`
  // A missing profile makes connections to Temporal fail immediately.
  vi.stubEnv('TEMPORAL_CONFIG_FILE', join(dir, 'missing.toml'))
  const { certFile: cert, keyFile: key } = await createCertificate(dir)
  const config = parseConfig(text, join(dir, 'holdfast.yaml'))
  const server = await startWebServer({ config, services: {} as never, port: 0, tls: { cert, key } })
  onTestFinished(async () => {
    await server.stop()
    vi.unstubAllEnvs()
    await rm(dir, { recursive: true })
  })

  const ca = await readFile((await createCertificate(dir)).caFile, 'utf8')
  const request = () => requestText(`${server.url}/healthz`, { ca, newConnection: {} })
  await expect.poll(request, { timeout: 30_000 }).toMatchObject({ ok: true })
})
