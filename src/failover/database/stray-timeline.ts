import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../process/run.ts'
import { expandCommandTemplate, readSiteSetting } from './archive-status.ts'
import { withControlFileDir } from './control-data.ts'
import { exists } from './kept-copy.ts'
import { type Site, siteUser } from './site.ts'
import { historyFileName } from './wal-position.ts'

const HISTORY_PROBE_FILE = 'holdfast.history'

/**
 * Returns true if the archive has the timeline after the primary's, as left by a site that was promoted by hand and abandoned. By default a
 * standby follows the newest timeline, so it would fail to start.
 *
 * `site.dataDir` is the stopped standby. A failed fetch counts as a missing file, as it does for PostgreSQL.
 */
export async function hasStrayTimeline(site: Site, timeline: number): Promise<boolean> {
  const template = await readSiteSetting(site, 'restore_command')
  if (template === '') return false
  const into = join(site.dataDir, HISTORY_PROBE_FILE)
  const command = expandCommandTemplate(template, { f: historyFileName(timeline + 1), p: HISTORY_PROBE_FILE })
  await withControlFileDir(site, (pgPath) =>
    run(
      { program: 'sh', args: ['-c', command], user: siteUser(site), cwd: site.dataDir, env: { PGBACKREST_PG1_PATH: pgPath } },
      { signal: site.signal, timeoutMs: 60_000 },
    ),
  ).catch(() => site.signal?.throwIfAborted())
  const found = await exists(into)
  await rm(into, { force: true })
  return found
}
