/** Downloads the artifacts of a recovery point as plain files, and generates the commands that load them by hand. */
import { mkdir } from 'node:fs/promises'
import { dirname, join, relative, resolve } from 'node:path'
import { HoldfastError } from '../core/errors.ts'
import type { Artifact, Manifest } from '../core/records.ts'
import type { ArtifactSource, Progress } from '../drivers/driver.ts'
import { findSplitArchive, assembleArchive } from '../drivers/postgres-logical/pieces.ts'
import { quoteShellArg } from '../core/shell.ts'
import { listManualSteps } from './offline-others.ts'

export interface OfflineTarget {
  into: string
  onProgress(progress: Progress): void
}

/** Decrypts the artifacts into a directory. Returns the paths and the commands to run next. */
export async function restoreFiles(
  manifest: Manifest,
  source: ArtifactSource,
  { into, onProgress }: OfflineTarget,
): Promise<{ files: string[]; next: string[] }> {
  const files: string[] = []
  const pieces = findSplitArchive(manifest)
  if (pieces) {
    const file = join(into, 'database')
    onProgress({ phase: 'download database' })
    await assembleArchive(pieces, { source, file })
    files.push(file)
  }
  for (const artifact of pieces ? pieces.others : manifest.artifacts) {
    const file = resolveArtifactPath(artifact, into)
    onProgress({ phase: `download ${artifact.part}`, totalBytes: artifact.storedBytes })
    await mkdir(dirname(file), { recursive: true, mode: 0o700 })
    await source.toFile(artifact, file)
    files.push(file)
  }
  return { files, next: isDump(manifest) ? [DUMP_INSTRUCTIONS, ...listDumpLoadCommands(manifest, into)] : listManualSteps(manifest, into) }
}

function resolveArtifactPath({ part, key }: Artifact, into: string): string {
  const file = resolve(into, part)
  if (relative(into, file).startsWith('..') || file === into)
    throw new HoldfastError('INTEGRITY', `the part ${key} refers to a file outside its folder`, { object: key })
  return file
}

const isDump = ({ driver }: Manifest) => driver.startsWith('postgres-') && driver !== 'postgres-basebackup'

interface DumpConsistency {
  database?: { name?: string }
  selection?: { tables?: string[] }
}

const DUMP_INSTRUCTIONS =
  '# Set PGHOST, PGPORT and PGUSER to a superuser of the new server, then run these commands as the owner of the files. Errors about existing roles are harmless'

/** Returns the commands that load a PostgreSQL dump, in order. They expect PGHOST, PGPORT and PGUSER to point to the new server. */
export function listDumpLoadCommands(manifest: Pick<Manifest, 'artifacts' | 'consistency'>, into: string): string[] {
  const { artifacts, consistency } = manifest
  const { database, selection } = consistency as DumpConsistency
  const name = quoteShellArg(database?.name ?? 'restored')
  const file = (role: string) => {
    const found = artifacts.find((artifact) => artifact.role === role)
    return found && quoteShellArg(join(into, found.part))
  }
  const [globals, whole, schema, data, plain] = ['globals', 'database', 'schema', 'data', 'plain'].map(file)
  const directory = artifacts.some(({ role }) => role === 'directory-entry') ? quoteShellArg(join(into, 'directory')) : undefined
  const archive = whole ?? (findSplitArchive(manifest) ? quoteShellArg(join(into, 'database')) : directory)
  return [
    ...(globals ? [`psql -X -d postgres -f ${globals}`] : []),
    ...(archive && !selection?.tables?.length ? [`pg_restore --create --dbname=postgres ${archive}`] : []),
    ...(archive && selection?.tables?.length ? [`createdb ${name}`, `pg_restore --dbname=${name} ${archive}`] : []),
    ...(!archive && schema
      ? [
          `createdb ${name}`,
          ...['pre-data', 'data', 'post-data'].flatMap((part) => {
            const from = part === 'data' ? data : schema
            return from ? [`pg_restore --section=${part} --dbname=${name} ${from}`] : []
          }),
        ]
      : []),
    ...(!archive && !schema && plain ? [`createdb ${name}`, `psql -X -q -o /dev/null -d ${name} -f ${plain}`] : []),
  ]
}
