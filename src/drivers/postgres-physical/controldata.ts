import { join } from 'node:path'
import { run } from '../../process/run.ts'
import { resolvePostgresUser } from '../postgres-common/folder.ts'

export type ControlFileFields = Readonly<Record<string, string>>

/** Runs pg_controldata and returns its values by label. The server does not have to be running. */
export async function readControlData(options: {
  dataDir: string
  binDir: string
  osUser?: string | undefined
}): Promise<ControlFileFields> {
  const { stdout } = await run({
    program: join(options.binDir, 'pg_controldata'),
    args: [options.dataDir],
    env: { LC_ALL: 'C' },
    user: resolvePostgresUser(options.osUser),
    cwd: '/',
  })
  return Object.fromEntries(
    stdout.split('\n').flatMap((line) => {
      const found = /^([^:]+):\s*(.*)$/.exec(line)
      return found ? [[found[1], found[2]]] : []
    }),
  )
}

/** Settings that must not be lower during recovery than on the primary, mapped to their labels in pg_controldata. */
const PRIMARY_SETTING_LABELS = {
  max_connections: 'max_connections setting',
  max_worker_processes: 'max_worker_processes setting',
  max_wal_senders: 'max_wal_senders setting',
  max_prepared_transactions: 'max_prepared_xacts setting',
  max_locks_per_transaction: 'max_locks_per_xact setting',
  track_commit_timestamp: 'track_commit_timestamp setting',
} as const

/** Returns the settings that a restored instance must take over from the source in order to start and replay WAL. */
export function getRequiredSettings(control: ControlFileFields): Record<string, string> {
  const followed = Object.entries(PRIMARY_SETTING_LABELS).flatMap(([setting, line]) =>
    control[line] === undefined ? [] : [[setting, control[line]]],
  )
  return { ...Object.fromEntries(followed), ...getWalSizeSettings(Number(control['Bytes per WAL segment'])) }
}

/** PostgreSQL does not start if `min_wal_size` or `max_wal_size` is below two segments. The defaults are too low for large segments. */
function getWalSizeSettings(segmentBytes: number): Record<string, string> {
  const twoSegmentsMb = (2 * segmentBytes) / 1024 ** 2
  return twoSegmentsMb > 80 ? { min_wal_size: `${twoSegmentsMb}MB`, max_wal_size: `${Math.max(twoSegmentsMb, 1024)}MB` } : {}
}
