import { join } from 'node:path'
import type { Command } from '../../process/command.ts'
import { programEnvironment, psqlEnvironment } from '../postgres-common/session.ts'
import { databaseArgument } from '../postgres-common/words.ts'
import { type TableSelection, selectionArguments } from '../postgres-common/relations.ts'
import type { SplitSizes } from './cut.ts'
import type { DatabaseInfo } from './facts.ts'
import type { ResolvedLogicalConfig } from './programs.ts'

export type PartName = ResolvedLogicalConfig['parts'][number]

export interface PgDumpOptions {
  config: ResolvedLogicalConfig
  connection: string
  facts: DatabaseInfo
  /** If omitted, pg_dump takes its own snapshot. */
  snapshot?: string | undefined
  /** Identifies the sessions of this attempt, so that they can be found and terminated. */
  applicationName: string
  lockWaitMs: number
  /** Overrides the default sizes for splitting the archive into objects. */
  cutSizes?: SplitSizes | undefined
}

/**
 * Returns the environment for a dump: no statement timeout, prompt detection of a dead client, and a fixed output format. The password is
 * passed here and never in argv.
 */
export function dumpEnvironment({ connection, facts, applicationName }: PgDumpOptions): Record<string, string> {
  const settings = {
    timezone: 'UTC',
    bytea_output: 'hex',
    ...(facts.versionNumber >= 140_000 && { client_connection_check_interval: '2000' }),
    // The database owner may have set a default role that can read less.
    ...(facts.superuser && { role: 'none' }),
  }
  // `LC_ALL=C` keeps the warnings in English, because Holdfast parses them. The server encoding is used because the database's default
  // client encoding may be unable to represent all stored characters.
  return { PGCLIENTENCODING: facts.encoding, ...programEnvironment(connection, settings), PGAPPNAME: applicationName, LC_ALL: 'C' }
}

export type ArchivePart = Exclude<PartName, 'globals'>

const ARGS_BY_PART: Record<ArchivePart, string[]> = { database: [], schema: ['--schema-only'], data: ['--data-only'], plain: [] }

/**
 * Always dumps an uncompressed custom-format archive, because only archives can be measured while streaming. zstd compresses the result
 * later, with a better ratio.
 */
export function archiveCommand(part: ArchivePart, options: PgDumpOptions, selection?: TableSelection): Command {
  const args = ['--format=custom', '--compress=0', ...ARGS_BY_PART[part], ...commonDumpArgs(options, selection)]
  return { program: join(options.config.binDir, 'pg_dump'), args, env: dumpEnvironment(options) }
}

/** Prints the rows of a table in pg_dump's text format, with the given column order. */
export function copyRowsCommand(table: string, columns: string, { config, connection }: PgDumpOptions): Command {
  const same = { timezone: 'UTC', bytea_output: 'hex', extra_float_digits: '3', IntervalStyle: 'postgres' }
  const args = ['-X', '-q', '-w', '-v', 'ON_ERROR_STOP=1', '-c', `copy (select ${columns} from only ${table}) to stdout`]
  return { program: join(config.binDir, 'psql'), args, env: psqlEnvironment(connection, same) }
}

/** Converts an archive to the SQL script that pg_dump would have written. */
export const scriptCommand = ({ config }: PgDumpOptions): Command => ({ program: join(config.binDir, 'pg_restore'), args: ['--file=-'] })

/** Dumps several tables in parallel into a new folder. */
export function directoryCommand(folder: string, options: PgDumpOptions): Command {
  const args = [
    '--format=directory',
    '--compress=0',
    `--jobs=${options.config.jobs}`,
    '--no-sync',
    `--file=${folder}`,
    ...commonDumpArgs(options),
  ]
  return { program: join(options.config.binDir, 'pg_dump'), args, env: dumpEnvironment(options) }
}

function commonDumpArgs({ config, facts, snapshot, lockWaitMs }: PgDumpOptions, selection: TableSelection = config): string[] {
  // A standby has no rows of unlogged tables.
  const unlogged = facts.replica ? ['--no-unlogged-table-data'] : []
  return [
    ...(snapshot === undefined ? [] : [`--snapshot=${snapshot}`]),
    `--lock-wait-timeout=${lockWaitMs}`,
    '--no-password',
    ...unlogged,
    ...selectionArguments(selection),
  ]
}

export function globalsCommand(options: PgDumpOptions): Command {
  const { config, facts, lockWaitMs } = options
  const passwords = facts.superuser && config.rolePasswords ? [] : ['--no-role-passwords']
  const args = [
    '--globals-only',
    `--database=${databaseArgument(facts.name)}`,
    `--lock-wait-timeout=${lockWaitMs}`,
    '--no-password',
    ...passwords,
  ]
  return { program: join(config.binDir, 'pg_dumpall'), args, env: dumpEnvironment(options) }
}
