/** What a server believes its archive has: it sends every segment without a `.done` file once it takes writes. */
import { chown, mkdir, readdir, rename, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../process/run.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { ArchivePush } from './drain.ts'
import { type Site, siteUser } from './site.ts'

/** A segment, also one that a promotion cut short, or the history of a timeline. */
const ARCHIVED = /^([0-9A-F]{8})([0-9A-F]{16}(\.partial)?|\.history)$/
const statusFolder = (walDir: string): string => join(walDir, 'archive_status')

/** Files that the server has finished and not archived yet. Throws where the folder cannot be read. */
export async function waitingIn(walDir: string): Promise<string[]> {
  const names = await readdir(statusFolder(walDir))
  return names
    .filter((name) => name.endsWith('.ready'))
    .map((name) => name.slice(0, -'.ready'.length))
    .sort()
}

export interface Inherited {
  /** The data directory; not running. */
  dir: string
  /** The same site's data directory as it was before it was rebuilt: what waited there goes on waiting. */
  before: string | undefined
  /** The primary's timeline: its segments come by the stream, which marks them. */
  timeline: number
}

/**
 * Marks the segments of earlier timelines as archived. pg_rewind leaves them without a mark, the last one with other
 * content than the archive has: once promoted, the server would send that one for ever, and nothing after it.
 */
export async function settleInherited({ dir, before, timeline }: Inherited): Promise<void> {
  const walDir = join(dir, 'pg_wal')
  const waiting = new Set(before ? await waitingIn(join(before, 'pg_wal')).catch(ifMissing<string[]>([])) : [])
  const older = (await readdir(walDir)).filter((name) => Number.parseInt(ARCHIVED.exec(name)?.[1] ?? 'FFFFFFFF', 16) < timeline)
  await mkdir(statusFolder(walDir), { recursive: true, mode: 0o700 })
  const { uid, gid } = await stat(walDir)
  await chown(statusFolder(walDir), uid, gid)
  for (const name of older.filter((one) => !waiting.has(one))) await markArchived(walDir, name)
}

export async function markArchived(walDir: string, name: string): Promise<void> {
  const status = join(statusFolder(walDir), name)
  const renamed = await rename(`${status}.ready`, `${status}.done`).then(
    () => true,
    (error: NodeJS.ErrnoException) => {
      if (error.code !== 'ENOENT') throw error
      return false
    },
  )
  if (renamed) return
  await writeFile(`${status}.done`, '', { mode: 0o600 })
  const { uid, gid } = await stat(walDir)
  await chown(`${status}.done`, uid, gid)
}

/** Of a server that need not run. */
export async function settingOf(site: Site, name: string): Promise<string> {
  const config = site.configDir ? ['-c', `config_file=${join(site.configDir, 'postgresql.conf')}`] : []
  const args = ['-D', site.dataDir, ...config, '-C', name]
  const { stdout } = await run({ program: join(site.binDir, 'postgres'), args, user: siteUser(site), cwd: '/' }, { signal: site.signal })
  return stdout.trim()
}

/** What the site's own `archive_command` would do; undefined where it archives nothing by a command. */
export async function ownArchivePush(site: Site): Promise<ArchivePush | undefined> {
  if ((await settingOf(site, 'archive_mode')) === 'off') return undefined
  const template = await settingOf(site, 'archive_command')
  if (template === '' || template === '(disabled)') return undefined
  return ({ name, path, pgPath }) => ({
    program: 'sh',
    args: ['-c', expand(template, { p: path, f: name })],
    // As for the server, which runs it there. pgBackRest looks for the control file, which a fence has moved aside.
    cwd: site.dataDir,
    env: { PGBACKREST_PG1_PATH: pgPath },
  })
}

/** As PostgreSQL fills in a command of its configuration. */
export function expand(template: string, values: Record<string, string>): string {
  return template.replace(/%(.)/g, (whole, letter: string) => (letter === '%' ? '%' : (values[letter] ?? whole)))
}
