/** Builds and checks the `archive_command` and `restore_command` of a cluster with several pgBackRest repositories. */
import { noteCheck } from '../../../driver-kit/checks.ts'
import type { PgbackrestConfig } from '../config.ts'
import type { ArchiverDescription } from '../engine.ts'
import { quoteCommandWord } from '../recovery-settings.ts'
import { listPgbackrestRepositories } from './repositories.ts'

/** A stanza, and the pgBackRest configuration file of each of its repositories. */
export interface StanzaRepositories {
  stanza: string
  configFiles: string[]
}

const ARGUMENTS = {
  archive_command: (stanza: string) => `archive-push --stanza ${stanza} --from "%p"`,
  restore_command: (stanza: string) => `archive-get --stanza ${stanza} --file "%f" --to "%p"`,
}

const formatWalCommand = (setting: keyof typeof ARGUMENTS, { stanza, configFiles }: StanzaRepositories): string =>
  `holdfast pgbackrest ${ARGUMENTS[setting](stanza)} ${configFiles.map(quoteCommandWord).join(' ')}`

/**
 * Checks that a setting runs `holdfast pgbackrest` with every configuration file. If it does not, `next` has the line
 * for postgresql.conf.
 */
export function checkWalCommand(setting: keyof typeof ARGUMENTS, value: string, archive: StanzaRepositories) {
  const missing = archive.configFiles.filter((file) => !value.includes(file))
  const next = `set ${setting} = '${formatWalCommand(setting, archive).replaceAll("'", "''")}' and reload`
  const failed = (problem: string) => ({ ok: false, detail: `${setting} ${problem}`, next })
  if (missing.length > 0) return failed(`does not use the pgBackRest repository of ${missing.join(' and ')}`)
  // pgBackRest itself has neither option.
  if (!/ --(from|to)\b/.test(value))
    return failed('runs pgBackRest directly, which waits for an unreachable repository')
  return {
    ok: true,
    detail: `${setting} uses all ${archive.configFiles.length} pgBackRest repositories`,
    next: undefined,
  }
}

/**
 * Describes the `archive_command` of a source: pgBackRest itself for one repository, and `holdfast pgbackrest` for
 * several.
 */
export function describeArchiver(config: PgbackrestConfig): ArchiverDescription {
  const { stanza, pgbackrestConfig } = config
  const archive = { stanza, configFiles: listPgbackrestRepositories(config).map((each) => each.pgbackrestConfig) }
  const program = 'pgbackrest'
  if (archive.configFiles.length < 2)
    return { program, command: `pgbackrest --config=${pgbackrestConfig} --stanza=${stanza} archive-push %p` }
  const checkCommand = (value: string) => {
    const { ok, detail, next } = checkWalCommand('archive_command', value, archive)
    return noteCheck('archive_command repositories', ok, detail, next)
  }
  return { program, command: formatWalCommand('archive_command', archive), checkCommand }
}
