/** Changes the quickstart's stack, so that it streams its WAL instead of archiving it with pgBackRest. */
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { AdjustableConfig } from './config-text.ts'
import { holdfastCommand, type Stack } from './stack.ts'

/** The settings of both servers. They keep only the WAL that a slot needs. */
export const STREAMING_SETTINGS = {
  archive_mode: 'off',
  restore_command: '',
  wal_keep_size: '0',
  max_slot_wal_keep_size: '1GB',
}

/** Replaces the sources `shop` and `shop-logical`. They have no schedules. */
export function streamWal(config: AdjustableConfig): void {
  const { schedules: _, ...common } = config.sources['shop-logical'] as Record<string, unknown>
  Object.assign(config, { archives: { wal: { repository: 'hot' } } })
  config.sources['shop-logical'] = { ...common, walSource: 'shop' }
  config.sources['shop'] = {
    ...common,
    driver: 'postgres-physical',
    engine: 'basebackup',
    startFast: true,
    wal: { archive: 'wal', stream: true },
  }
}

/** Starts the receiver, and takes the first base backup. */
export async function startStreaming({ configFile, pair }: Stack): Promise<void> {
  await run(holdfastCommand(['--config', configFile, 'apply']))
  const isStreaming = async () => (await pair.primary.query('select from pg_stat_replication')).length === 2
  await until(isStreaming, { timeoutMs: 180_000, label: 'the receiver' })
  await run(holdfastCommand(['--config', configFile, 'backup', 'shop', '--kind', 'full']))
}
