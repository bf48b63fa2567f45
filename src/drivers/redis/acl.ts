/**
 * Backs up and restores ACL users, which an RDB file does not contain. Passwords appear only as hashes, as in
 * `ACL LIST`.
 */
import { errors, messageOf } from '../../core/errors.ts'
import type { RedisClient } from './client.ts'

export const ACL_PART = 'acl'

export async function dumpUsers(client: RedisClient): Promise<string> {
  const lines = (await client.call('ACL', 'LIST')) as string[]
  return `${[...lines].sort().join('\n')}\n`
}

/** Applies the users in `ACL LIST` output and returns their names. Leaves other users unchanged. Idempotent. */
export async function setUsers(client: RedisClient, text: string): Promise<string[]> {
  const users = parseUsers(text)
  for (const { name, rules } of users) {
    await client.call('ACL', 'SETUSER', name, 'reset', ...rules).catch((error: unknown) => {
      throw errors.processFailed(`Cannot restore the user ${name}: ${messageOf(error)}`, { object: name })
    })
  }
  const actual = new Map(parseUsers(await dumpUsers(client)).map(({ name, rules }) => [name, getLoginRules(rules)]))
  const wrong = users.filter(({ name, rules }) => actual.get(name) !== getLoginRules(rules)).map(({ name }) => name)
  if (wrong.length > 0)
    throw errors.verifyFailed(
      `the server accepted the users ${wrong.join(', ')}, but ACL LIST does not show them as restored`,
      {
        object: ACL_PART,
        next: 'stop other programs that change the users, then start the restore again',
      },
    )
  return users.map(({ name }) => name)
}

/**
 * Returns only the ACL rules that decide whether a user can log in. Permission rules are left out, because each server
 * version prints them differently.
 */
const getLoginRules = (rules: readonly string[]): string =>
  rules
    .filter((rule) => /^(on|off|nopass|#.*)$/.test(rule))
    .sort()
    .join(' ')

const parseUsers = (text: string) => text.trimEnd().split('\n').map(parseUserLine)

/**
 * Parses one line of `ACL LIST` output: `user <name> <rule> …`. A selector (several words in parentheses) counts as one
 * rule.
 */
function parseUserLine(line: string): { name: string; rules: string[] } {
  const [, name, rest] = /^user (\S+) (.*)$/.exec(line) ?? []
  if (name === undefined || rest === undefined)
    throw errors.integrity('the "acl" part is not a user list', { object: ACL_PART })
  return { name, rules: rest.match(/\([^)]*\)|\S+/g) ?? [] }
}
