/**
 * Locates the frozen files of the released versions, and defines the sources that only they have. docs/releasing.md
 * explains their purpose.
 */
import { hash } from 'node:crypto'
import { readdirSync, readFileSync } from 'node:fs'
import { join, relative } from 'node:path'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { OS_USER } from '../../scripts/toolbox/postgres.ts'
import { run } from '../../src/util/process/run.ts'

/** The versions that have frozen files, each in a folder with its name. */
export const FROZEN_VERSIONS = readdirSync(import.meta.dirname).filter((name) => /^\d+\.\d+\.\d+$/.test(name))
export const getFrozenDir = (version: string): string => join(import.meta.dirname, version)

export const CHECKSUM_FILE = 'SHA256SUMS'
export const KIT_PASSPHRASE = 'only for these tests'
export const STANZA = 'shop'
export const WAL_ARCHIVE = 'shop'
/** Describes the rows of the table `orders`, without any of Holdfast's digests. */
export const ORDERS_SQL = `select count(*) || ' ' || md5(string_agg(orders::text, ',' order by id)) as rows from public.orders`

/** The file `contents.json` of a version: what the sources contained when they were backed up. */
export interface FrozenContents {
  /**
   * For a sample source, `contents` is the SHA-256 of its `contents()`. For PostgreSQL, it is the result of
   * {@link ORDERS_SQL}.
   */
  points: { source: string; id: string; contents?: string }[]
  /** The result of {@link ORDERS_SQL} at the end of the archived WAL, by source. */
  endOfWal: Record<string, string>
  /** The variables with which a verification opens the restored Vault. */
  vaultEnv: Record<string, string>
  publicKey: string
}

export const readFrozenContents = (version: string): FrozenContents =>
  JSON.parse(readFileSync(join(getFrozenDir(version), 'contents.json'), 'utf8'))

/** Returns the checksums of all other files in the folder of a version, in the format of `sha256sum`. */
export function listChecksums(dir: string): string {
  const entries = readdirSync(dir, { recursive: true, withFileTypes: true }).filter((entry) => !entry.isDirectory())
  const files = entries
    .map(({ parentPath, name }) => relative(dir, join(parentPath, name)))
    .filter((file) => file !== CHECKSUM_FILE)
  return files
    .sort()
    .map((file) => `${hash('sha256', readFileSync(join(dir, file)))}  ${file}\n`)
    .join('')
}

/** Returns true if the Git repository in `cwd` has the tag of a version. Returns false outside a Git repository. */
export async function isTagged(version: string, cwd = import.meta.dirname): Promise<boolean> {
  return (
    (await run({ program: 'git', args: ['tag', '--list', `v${version}`], cwd }, { accept: [0, 128] })).stdout !== ''
  )
}

/** Returns a sample that only configures a source. The caller provides its server, if it needs one. */
export const configureSource =
  (driver: string, config: Record<string, unknown>): OpenSample =>
  async () => {
    const unused = async () => {}
    return {
      driver,
      config,
      env: {},
      contents: async () => '',
      change: unused,
      destroy: unused,
      leftovers: async () => [],
      close: unused,
    }
  }

/** A source of the driver `command`. Unlike the sample, it records no path of the checkout. */
export const openNote = configureSource('command', {
  commands: {
    backup: ['sh', '-c', 'echo a note from the past'],
    restore: ['sh', '-c', 'cat > "$HOLDFAST_DIR/note"'],
    verify: ['sh', '-c', 'grep -q "from the past" "$HOLDFAST_DIR/note" && echo ok note'],
  },
})

export const configureDump = (connection: string): OpenSample =>
  configureSource('postgres-logical', { connection, osUser: OS_USER, deltas: { maxSize: '100%' } })

export const configureBasebackup = (connection: string): OpenSample =>
  configureSource('postgres-physical', {
    ...{ engine: 'basebackup', connection, osUser: OS_USER },
    ...{ wal: { archive: WAL_ARCHIVE }, barrier: true, startFast: true },
  })

export const configurePgbackrest = (connection: string, pgbackrestConfig: string): OpenSample =>
  configureSource('postgres-physical', {
    connection,
    osUser: OS_USER,
    host: 'here',
    stanza: STANZA,
    pgbackrestConfig,
    barrier: true,
  })

/**
 * Returns the sections of holdfast.yaml for a copy of the frozen files in `home`. PostgreSQL's user writes the
 * repository `wal`.
 */
export const configureRepositories = (home: string) => ({
  home,
  repositories: { wal: { type: 'folder', path: join(home, 'wal') } },
  sections: { archives: { [WAL_ARCHIVE]: { repository: 'wal' } } },
})
