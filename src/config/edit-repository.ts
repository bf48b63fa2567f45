/** Changes the settings of a repository in the configuration file, and leaves its comments and layout unchanged. */
import { access, chmod, chown, constants, readFile, realpath, rm, stat } from 'node:fs/promises'
import { dirname } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { isMap, isNode, isScalar, parse, parseDocument } from 'yaml'
import { renameDurably, writeSynced } from '../util/filesystem/durable-files.ts'

/** New values by key. Undefined removes the key. */
type RepositoryChanges = Record<string, unknown>

/**
 * Returns the text of the configuration file with changed keys of `repositories.<name>`. Writes nothing.
 *
 * @throws A plain Error if the file is read-only, or if the entry cannot be edited on its own (a YAML alias or anchor).
 */
export async function previewRepositoryChanges(
  configFile: string,
  name: string,
  changes: RepositoryChanges,
): Promise<string> {
  const path = await realpath(configFile)
  for (const each of [path, dirname(path)]) await access(each, constants.W_OK)
  const text = await readFile(path, 'utf8')
  const edited = Object.entries(changes).reduce((before, [key, value]) => editKey(before, name, key, value), text)
  const expected = JSON.parse(JSON.stringify(parse(text)))
  Object.assign(expected.repositories[name], changes)
  if (isDeepStrictEqual(parse(edited), JSON.parse(JSON.stringify(expected)))) return edited
  throw new Error(`repositories.${name} uses a YAML alias or anchor`)
}

/** Like {@link previewRepositoryChanges}, but also replaces the file atomically. The file keeps its owner and mode. */
export async function saveRepositoryChanges(
  configFile: string,
  name: string,
  changes: RepositoryChanges,
): Promise<string> {
  const edited = await previewRepositoryChanges(configFile, name, changes)
  const path = await realpath(configFile)
  const { mode, uid, gid } = await stat(path)
  const staging = `${path}.${process.pid}.new`
  try {
    await writeSynced(staging, edited, 0o600, 'wx')
    await chown(staging, uid, gid)
    await chmod(staging, mode)
    await renameDurably(staging, path)
  } finally {
    await rm(staging, { force: true })
  }
  return edited
}

/** Sets `repositories.<name>.id` with {@link saveRepositoryChanges}. */
export const saveRepositoryId = (configFile: string, name: string, id: string) =>
  saveRepositoryChanges(configFile, name, { id })

/**
 * Sets or removes one key in the YAML text. Returns the text unchanged if the repository entry is not a plain mapping.
 */
function editKey(text: string, name: string, key: string, value: unknown): string {
  const entry = parseDocument(text).getIn(['repositories', name], true)
  if (!isMap(entry)) return text
  const pairs = entry.items.flatMap((pair) =>
    isScalar(pair.key) && pair.key.range && isNode(pair.value) && pair.value.range
      ? { key: pair.key.value, start: pair.key.range[0], end: text.slice(0, pair.value.range[1]).trimEnd().length }
      : [],
  )
  const found = pairs.find((pair) => pair.key === key)
  const anchor = found ?? pairs.find((pair) => pair.key === 'id') ?? pairs[0]
  if (!anchor || (!found && value === undefined)) return text
  const before = text.slice(0, anchor.start)
  const after = text.slice(anchor.end)
  if (value === undefined) {
    if (entry.flow)
      return /^\s*,/.test(after) ? before + after.replace(/^\s*,\s*/, '') : before.replace(/,\s*$/, '') + after
    return /^ *(\r?\n|$)/.test(after)
      ? before.replace(/ *$/, '') + after.replace(/^ *\r?\n?/, '')
      : before + after.trimStart()
  }
  // Quote the key if the existing keys are quoted, so that a configuration written as JSON remains valid JSON.
  const json = JSON.stringify(value)
  const pair = text[anchor.start] === '"' ? `"${key}": ${json}` : `${key}: ${key === 'type' ? value : json}`
  if (found) return before + pair + after
  return before + pair + (entry.flow ? ', ' : before.slice(before.lastIndexOf('\n'))) + text.slice(anchor.start)
}
