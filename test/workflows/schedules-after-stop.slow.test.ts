/** Tests that the schedules are applied, as `holdfast up` does at its start, after Temporal was stopped for a year. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import type { Client } from '@temporalio/client'
import { expect, it, onTestFinished } from 'vitest'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { parseConfig } from '../../src/config/load.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'

const config = parseConfig(
  `
repositories: { hot: { type: folder, path: /srv/backups } }
encryption: { recipients: [age1x], check: false }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { driver: files, root: /etc, repository: hot } }
notifications: { heartbeat: "https://a.example" }`,
  'holdfast.yaml',
)
const DAY_SECONDS = 86_400

/**
 * Moves all recent Protobuf timestamps in Temporal's state file 52 weeks back, because the clock of a Go program cannot
 * be faked. The seconds of a timestamp are the tag 0x08 and a varint of five bytes.
 */
function ageState(file: string): void {
  const shift = (blob: Uint8Array) => {
    for (let at = blob.indexOf(8); at >= 0; at = blob.indexOf(8, at + 1)) {
      const varint = blob.subarray(at + 1, at + 6)
      const seconds = varint.reduceRight((sum, byte) => sum * 128 + (byte & 127), 0)
      const isVarint = varint.every((byte, index) => byte > 127 === index < 4)
      if (!isVarint || Math.abs(seconds - Date.now() / 1000) > DAY_SECONDS) continue
      const earlier = seconds - 364 * DAY_SECONDS
      varint.set(varint.map((_, index) => (Math.floor(earlier / 128 ** index) % 128) + (index < 4 ? 128 : 0)))
    }
    return blob
  }
  const database = new DatabaseSync(file)
  database.function('shift', (blob) => (blob instanceof Uint8Array ? shift(blob) : blob))
  database.exec('update history_node set data = shift(data); update timer_info_maps set data = shift(data)')
  database.exec('update executions set data = shift(data); update executions_visibility set memo = shift(memo)')
  database.close()
}

async function withTemporal(dbFile: string, use: (client: Client) => Promise<unknown>): Promise<void> {
  const server = await startTemporal({ dbFile })
  try {
    const client = await connectClient(server)
    await use(client).finally(() => client.connection.close())
  } finally {
    await server.stop()
  }
}

it('replaces a frequent schedule that is a year behind', { timeout: 300_000 }, async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-stop-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const dbFile = join(dir, 'temporal.db')
  await withTemporal(dbFile, async (client) => {
    await reconcileSchedules(client, config, { dryRun: false })
    const isListed = async () =>
      (await Array.fromAsync(client.schedule.list())).filter(({ info }) => info.nextActionTimes[0]).length === 1
    await until(isListed, { timeoutMs: 60_000, label: 'the listing of the schedule' })
    await client.schedule.getHandle('holdfast/incidents').describe()
  })
  const stoppedAt = Date.now()
  ageState(dbFile)
  await withTemporal(dbFile, async (client) => {
    const incidents = client.schedule.getHandle('holdfast/incidents')
    // Wakes the schedule, as its overdue timer would.
    await incidents.unpause()
    expect(await reconcileSchedules(client, config, { dryRun: false })).toMatchObject({
      create: ['holdfast/incidents'],
    })
    const { info } = await incidents.describe()
    expect(info.createdAt.getTime()).toBeGreaterThanOrEqual(stoppedAt)
  })
})
