/** Writes a repository ID into the configuration file, and leaves its comments and layout unchanged. */
import { access, chmod, chown, constants, readFile, realpath, rm, stat } from 'node:fs/promises'
import { isDeepStrictEqual } from 'node:util'
import { isMap, isScalar, parse, parseDocument } from 'yaml'
import { renameDurably, writeSynced } from '../repository/stores/durable-files.ts'

/**
 * Sets `repositories.<name>.id` in the configuration file. The file is replaced atomically and keeps its owner and mode.
 *
 * @throws A plain Error if the file is read-only, or if the entry cannot be edited on its own (a YAML alias or anchor).
 */
export async function saveRepositoryId(configFile: string, name: string, id: string): Promise<void> {
  const path = await realpath(configFile)
  await access(path, constants.W_OK)
  const [text, { mode, uid, gid }] = await Promise.all([readFile(path, 'utf8'), stat(path)])
  const edited = insertId(text, name, id)
  const expected = JSON.parse(JSON.stringify(parse(text)))
  expected.repositories[name].id = id
  if (!isDeepStrictEqual(parse(edited), expected)) throw new Error(`repositories.${name} uses a YAML alias or anchor`)
  const staging = `${path}.${process.pid}.new`
  try {
    await writeSynced(staging, edited, 0o600, 'wx')
    await chown(staging, uid, gid)
    await chmod(staging, mode)
    await renameDurably(staging, path)
  } finally {
    await rm(staging, { force: true })
  }
}

/** Returns the YAML text with the repository's `id` set. Returns the text unchanged if the repository entry is not a plain mapping. */
function insertId(text: string, name: string, id: string): string {
  const entry = parseDocument(text).getIn(['repositories', name], true)
  if (!isMap(entry)) return text
  const current = entry.get('id', true)
  if (current?.range) return `${text.slice(0, current.range[0])}"${id}"${text.slice(current.range[1])}`
  const firstKey = entry.items[0]?.key
  if (!isScalar(firstKey) || !firstKey.range) return text
  const [start] = firstKey.range
  // Quote the new key if the existing keys are quoted, so that a configuration written as JSON remains valid JSON.
  const pair = `${text[start] === '"' ? '"id"' : 'id'}: "${id}"`
  const separator = entry.flow ? ', ' : text.slice(text.lastIndexOf('\n', start), start)
  return `${text.slice(0, start)}${pair}${separator}${text.slice(start)}`
}
