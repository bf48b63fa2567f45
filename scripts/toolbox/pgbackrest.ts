/**
 * Configures pgBackRest for toolbox clusters. Secrets are stored in a file with mode 0640, never in command-line
 * arguments.
 */
import { chmod, chown, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { lookUpOsUser } from '../../src/util/process/launch.ts'
import { findProgram } from './find.ts'
import { OS_USER, createPostgresDir } from './postgres.ts'

export type BackrestRepo =
  | { type: 'posix'; path: string }
  | {
      type: 's3'
      bucket: string
      endpoint: string
      region?: string
      caFile?: string
      accessKeyId: string
      secretAccessKey: string
      path?: string
    }

export interface BackrestOptions {
  /** Directory for the configuration, locks and logs. Created if it is missing. */
  dir: string
  stanza: string
  pg: { path: string; port: number; socketDir: string }
  repo: BackrestRepo
  /** If set, the repository is encrypted with this passphrase. */
  cipherPass?: string
  /** Additional settings for the global section, like `{ 'process-max': '2' }`. */
  settings?: Record<string, string>
}

/** Writes pgbackrest.conf and creates the directories that it names. Returns the file's path. */
export async function writePgbackrestConfig({
  dir,
  stanza,
  pg,
  repo,
  cipherPass,
  settings,
}: BackrestOptions): Promise<string> {
  await mkdir(dir, { recursive: true })
  await chmod(dir, 0o755)
  const folders = { 'lock-path': join(dir, 'lock'), 'log-path': join(dir, 'log'), 'spool-path': join(dir, 'spool') }
  for (const folder of Object.values(folders)) await createPostgresDir(folder)
  if (repo.type === 'posix') await createPostgresDir(repo.path, 0o750)
  const global = {
    ...repoSettings(repo),
    ...folders,
    ...(cipherPass ? { 'repo1-cipher-type': 'aes-256-cbc', 'repo1-cipher-pass': cipherPass } : {}),
    // Only Holdfast expires backups. The high retention count also silences the warning about an unbounded repository.
    'expire-auto': 'n',
    'repo1-retention-full': '9999999',
    'start-fast': 'y',
    'compress-type': 'lz4',
    'log-level-file': 'off',
    'log-level-console': 'warn',
    ...settings,
  }
  const cluster = {
    'pg1-path': pg.path,
    'pg1-port': String(pg.port),
    'pg1-socket-path': pg.socketDir,
    'pg1-user': 'postgres',
  }
  const file = join(dir, 'pgbackrest.conf')
  await writeFile(file, renderSection('global', global) + renderSection(stanza, cluster), { mode: 0o640 })
  const owner = OS_USER === undefined ? undefined : lookUpOsUser(OS_USER)
  if (owner) await chown(file, 0, owner.gid)
  return file
}

/** Returns the PostgreSQL `archive_command` that pushes WAL to the pgBackRest stanza. */
export function archiveCommand(configFile: string, stanza: string): string {
  return `${findProgram('pgbackrest')} --config=${configFile} --stanza=${stanza} archive-push %p`
}

/** Creates the stanza in the repository. The cluster must be running. Idempotent. */
export async function createStanza(configFile: string, stanza: string): Promise<void> {
  await run({
    program: findProgram('pgbackrest'),
    args: [`--config=${configFile}`, `--stanza=${stanza}`, 'stanza-create'],
    cwd: '/',
    user: OS_USER,
  })
}

function repoSettings(repo: BackrestRepo): Record<string, string> {
  if (repo.type === 'posix') return { 'repo1-type': 'posix', 'repo1-path': repo.path }
  const url = new URL(repo.endpoint)
  // pgBackRest matches a certificate against host names, but not against IP addresses.
  const host = url.hostname === '127.0.0.1' ? 'localhost' : url.hostname
  return {
    'repo1-type': 's3',
    'repo1-path': repo.path ?? '/pgbackrest',
    'repo1-s3-bucket': repo.bucket,
    'repo1-s3-endpoint': host,
    'repo1-storage-port': url.port || '443',
    'repo1-s3-region': repo.region ?? 'us-east-1',
    'repo1-s3-uri-style': 'path',
    'repo1-s3-key': repo.accessKeyId,
    'repo1-s3-key-secret': repo.secretAccessKey,
    ...(repo.caFile ? { 'repo1-storage-ca-file': repo.caFile } : {}),
  }
}

function renderSection(name: string, lines: Record<string, string>): string {
  return `[${name}]\n${Object.entries(lines)
    .map(([key, value]) => `${key}=${value}\n`)
    .join('')}\n`
}
