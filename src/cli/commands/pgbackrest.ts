/**
 * Implements the `pgbackrest` commands, which need neither holdfast.yaml nor Temporal. They run once per WAL file, so
 * keep imports light.
 */
import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { EXIT } from '../../core/errors.ts'
import { toWarnings } from '../../core/warnings.ts'
import { createPgbackrestClient } from '../../drivers/postgres-physical/pgbackrest/client.ts'
import { fetchFromAny, pushToAll } from '../../drivers/postgres-physical/pgbackrest/wal-transfer.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

interface Repositories {
  stanza: string
  configs: string[]
}

/** Registers `pgbackrest archive-push` and `pgbackrest archive-get`. */
export function addPgbackrestCommands(program: CliCommand): void {
  const group = program.command('pgbackrest').description('archive and fetch WAL with several pgBackRest repositories')
  const add = (name: string, description: string) =>
    group
      .command(name)
      .description(description)
      .argument('<configs...>', 'one pgBackRest configuration file per repository, the nearest first')
      .requiredOption('--stanza <name>', 'the pgBackRest stanza')
  add('archive-push', 'archive one file in every repository that answers; for archive_command')
    .requiredOption('--from <path>', 'the file to archive: %p')
    .handle<Repositories & { from: string }>(async ({ output }, values) => {
      const warnings = await pushToAll(createClients(values), resolve(values.from), { pgPath: findDataDir() })
      for (const warning of warnings) output.note(`warning: ${warning}`)
      output.result({ warnings: toWarnings('wal-missing', ...warnings) }, [])
    })
  add('archive-get', 'fetch one file from the first repository that has it; for restore_command')
    .requiredOption('--file <name>', 'the file to fetch: %f')
    .requiredOption('--to <path>', 'the destination: %p')
    .handle<Repositories & { file: string; to: string }>(async ({ output }, values) => {
      const { isFound, failures } = await fetchFromAny(createClients(values), values.file, resolve(values.to), {
        pgPath: findDataDir(),
      })
      // The exit code of an error is below 126, so a standby keeps running and asks again.
      if (!isFound && failures.length > 0) throw failures[0]
      output.result({ isFound }, [])
      return isFound ? EXIT.ok : EXIT.failed
    })
}

const createClients = ({ stanza, configs }: Repositories) =>
  configs.map((file) => createPgbackrestClient({ stanza, pgbackrestConfig: resolve(file) }))

/**
 * PostgreSQL runs both commands in its data directory, which can differ from `pg1-path` in a file that two hosts share.
 */
const findDataDir = () => (existsSync('global/pg_control') ? process.cwd() : undefined)
