/**
 * Interprets `synchronous_standby_names`, and lifts it temporarily in postgresql.auto.conf.
 *
 * @see https://www.postgresql.org/docs/current/runtime-config-replication.html#GUC-SYNCHRONOUS-STANDBY-NAMES
 */
import { formatSettings } from '../server/server-settings.ts'
import { splitNames, unquoteIdentifier } from '../../core/sql-lexer.ts'

/**
 * A parsed setting: each commit waits for `count` standbys. The `names` are in lower case, and `*` matches any standby.
 */
interface StandbyNames {
  count: number
  names: string[]
}

/**
 * Parses a value that PostgreSQL has accepted: a plain list, or `[FIRST | ANY] n (list)`. An empty value has the count 0.
 */
export function parseStandbyNames(setting: string): StandbyNames {
  const [, count = '1', list = setting] = /^\s*(?:(?:any|first)\s+)?(\d+)\s*\((.*)\)\s*$/is.exec(setting) ?? []
  // PostgreSQL ignores case even in quoted names.
  const names = splitNames(list.toLowerCase()).map(unquoteIdentifier)
  return { count: names.length === 0 ? 0 : Number(count), names }
}

/** Returns true if a standby with this `application_name` may confirm commits under the setting. */
export function listsStandby(setting: string, applicationName: string): boolean {
  return parseStandbyNames(setting).names.some((name) => name === '*' || name === applicationName.toLowerCase())
}

/** Returns true if standbys with these application names are enough to confirm a commit under the setting. */
export function isSatisfiedBy(setting: string, applicationNames: string[]): boolean {
  return applicationNames.filter((name) => listsStandby(setting, name)).length >= parseStandbyNames(setting).count
}

/** Returns the application names of the standbys that stream. */
export const listStreaming = (standbys: { name: string; isStreaming: boolean }[]): string[] =>
  standbys.filter(({ isStreaming }) => isStreaming).map(({ name }) => name)

/**
 * The custom setting that holds the value of `synchronous_standby_names` while it is lifted. ALTER SYSTEM would discard
 * a comment.
 */
export const LIFTED_SETTING = 'holdfast.lifted_standby_names'
const LIFT_LINES = /^(synchronous_standby_names = ''\n)?holdfast\.lifted_standby_names = .*\n?/gm

/**
 * Appends two lines to the text of postgresql.auto.conf that override `setting`. The original line stays, in whichever
 * file it is.
 */
export function addLiftLines(autoConf: string, setting: string): string {
  return `${removeLiftLines(autoConf).trimEnd()}\n${formatSettings({ synchronous_standby_names: '', [LIFTED_SETTING]: setting.replace(/\s/g, ' ') })}`
}

/** Removes the lines of `addLiftLines`. A value that was set with ALTER SYSTEM in the meantime is kept. */
export const removeLiftLines = (autoConf: string): string => autoConf.replace(LIFT_LINES, '')
