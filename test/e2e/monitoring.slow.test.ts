/** Tests the alert path for a stale backup with `holdfast serve`, a real Prometheus and a real Alertmanager. */
import { once } from 'node:events'
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { createServer, type Server } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { stringify } from 'yaml'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type MonitoringServer, startAlertmanager, startPrometheus } from '../../scripts/toolbox/prometheus.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { addPoint, SIGNING } from '../support/catalog.ts'
import { interrupt } from '../support/cli.ts'

const missing = !lookUpProgram('prometheus') || !lookUpProgram('prometheus-alertmanager')

interface Alert {
  status: string
  labels: Record<string, string>
  annotations: Record<string, string>
}

let dir: string
let receiver: Server
const receivedAlerts: Alert[] = []
const running: MonitoringServer[] = []
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-monitoring-'))
  receiver = createServer(async (request, reply) => {
    const body = (await request.toArray()).join('')
    receivedAlerts.push(...(JSON.parse(body) as { alerts: Alert[] }).alerts)
    reply.end()
  })
  receiver.listen(0, '127.0.0.1')
  await once(receiver, 'listening')
})
afterAll(async () => {
  for (const server of running) await server.stop()
  receiver.close()
  await rm(dir, { recursive: true, force: true })
})

/** Writes a configuration with one source, whose only recovery point is from January 2025. Temporal is unreachable. */
async function writeConfig(): Promise<string> {
  await mkdir(join(dir, 'repository'))
  await addPoint(await createFolderStore(join(dir, 'repository')), '20250101_000000_manual')
  const file = join(dir, 'holdfast.yaml')
  const config = {
    temporal: { address: `127.0.0.1:${await freePort()}` },
    repositories: { hot: { type: 'folder', path: join(dir, 'repository') } },
    encryption: { recipients: ['age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p'] },
    signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    sources: { orders: { driver: 'postgres-logical', connection: 'postgresql://127.0.0.1/orders', repository: 'hot' } },
  }
  await writeFile(file, stringify(config))
  return file
}

it.skipIf(missing)('a BackupStale alert reaches the receiver, with the command that resolves it', async () => {
  const config = await writeConfig()
  const port = await freePort()
  const { code } = await interrupt(['--config', config, 'serve', '--port', String(port)], /Ctrl-C stops it/, {
    meanwhile: async () => {
      const alertmanager = await startAlertmanager(`http://127.0.0.1:${(receiver.address() as AddressInfo).port}`)
      running.push(alertmanager)
      const target = ({ url }: { url: string }) => ({ static_configs: [{ targets: [new URL(url).host] }] })
      const prometheus = await startPrometheus({
        scrape_configs: [{ job_name: 'holdfast', ...target({ url: `http://127.0.0.1:${port}` }) }],
        rule_files: [resolve('docs/prometheus/holdfast.rules.yaml')],
        alerting: { alertmanagers: [target(alertmanager)] },
      })
      running.push(prometheus)
      const isTold = () => receivedAlerts.some(({ labels }) => labels['alertname'] === 'BackupStale')
      await until(isTold, { timeoutMs: 120_000, label: 'the receiver to be told that a backup is missing' })
    },
  })
  expect(code).toBe(0)
  expect(receivedAlerts.find(({ labels }) => labels['alertname'] === 'BackupStale')).toMatchObject({
    status: 'firing',
    labels: { source: 'orders' },
    annotations: {
      summary: expect.stringMatching(/^The newest backup of orders is \d+d.* old/),
      action: 'holdfast backup orders',
    },
  })
})
