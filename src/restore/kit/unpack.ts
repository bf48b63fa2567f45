/** Writes the files of a recovery kit into a folder, and adapts the configuration to that folder. */
import { lstat, mkdir, readFile, rm } from 'node:fs/promises'
import { basename, dirname, join, relative, resolve } from 'node:path'
import { Document, isCollection, parseDocument, visit } from 'yaml'
import { loadConfigText, mapPaths, parseConfig } from '../../config/load.ts'
import type { ConfigPath } from '../../config/locate-problems.ts'
import { type Config, isFolder } from '../../config/schema.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { renameDurably, writeSynced } from '../../util/filesystem/durable-files.ts'
import { CONNECTION_FILE } from '../../monitoring/doctor/recovery-prerequisites.ts'
import { writeNewFile } from '../../util/filesystem/new-file.ts'
import type { RecoveryKit } from './kit-file.ts'
import { getTraits } from '../../drivers/registry.ts'

/** The recovered configuration file. */
export interface RecoveredConfig {
  file: string
  /** Returns a setting as it is written in the file. */
  get(path: ConfigPath): unknown
  /** Changes one setting and saves the file. An undefined value removes the setting. */
  set(path: ConfigPath, value: unknown): Promise<void>
  load(): Promise<Config>
}

/** Returns true if the absolute path is `folder` or lies below it. */
export const isInFolder = (folder: string, path: string): boolean => `${path}/`.startsWith(join(folder, '/'))

/**
 * Writes the keys and the configuration into `folder`, with mode 0600. By default, every source gets
 * `awaitingRecovery`. If an earlier recovery from this kit wrote the configuration, the files are used with all changes
 * since.
 *
 * @throws INPUT_INVALID, before anything is written, if a file exists with other contents or its path contains a link.
 */
export async function unpackKit(
  kit: RecoveryKit,
  folder: string,
  { awaitsRecovery = true } = {},
): Promise<RecoveredConfig> {
  const file = join(folder, basename(kit.configFile))
  const heading = `# Recovered from the kit of ${kit.createdAt}\n`
  const next = 'recover into a new folder with --into'
  const files = [
    ...kit.files,
    { name: basename(file), content: heading + formatYaml(relocateConfig(kit, folder, awaitsRecovery)) },
  ]
  const isResumed = (await readFile(file, 'utf8').catch(() => '')).startsWith(heading)
  const missing: { path: string; content: string }[] = []
  for (const { name, content } of files) {
    const path = join(folder, name)
    const refuse = (reason: string) =>
      errors.inputInvalid(`Cannot write ${path}: ${reason}. Nothing was changed`, { object: path, next })
    for (let part = name; part !== '.'; part = dirname(part))
      if ((await lstat(join(folder, part)).catch(() => undefined))?.isSymbolicLink())
        throw refuse(`${part} is a symbolic link`)
    const existing = await readFile(path, 'utf8').catch((error: NodeJS.ErrnoException) =>
      error.code === 'ENOENT' ? undefined : Promise.reject(refuse(error.message)),
    )
    if (existing === undefined) missing.push({ path, content })
    else if (!isResumed && existing !== content) throw refuse('it already exists')
  }
  for (const { path, content } of missing) {
    await mkdir(dirname(path), { recursive: true, mode: 0o700 }).catch((cause: unknown) => {
      throw errors.inputInvalid(`Cannot write ${path}: ${messageOf(cause)}`, { object: path, next, cause })
    })
    await writeNewFile(path, content, 0o600, next)
  }
  const text = await readFile(file, 'utf8')
  parseConfig(text, file)
  const document = parseDocument(text)
  return {
    file,
    get: (path) => document.getIn(path),
    async set(path, value) {
      if (value === undefined) document.deleteIn(path)
      else document.setIn(path, typeof value === 'object' ? document.createNode(value) : value)
      const staging = `${file}.${process.pid}.new`
      await writeSynced(staging, formatYaml(document), 0o600, 'wx')
      await renameDurably(staging, file).finally(() => rm(staging, { force: true }))
    },
    load: () => loadConfigText(formatYaml(document), file),
  }
}

const formatYaml = (document: Document): string => document.toString({ lineWidth: 0 })

/**
 * Returns the kit's configuration with the paths of the new folder. Comments are kept, unless the file uses aliases.
 */
function relocateConfig(kit: RecoveryKit, folder: string, awaitsRecovery: boolean): Document {
  const { sources } = parseConfig(kit.config, kit.configFile)
  let document: Document = parseDocument(kit.config)
  const settings: unknown = document.toJS()
  visit(document, {
    Alias() {
      document = new Document(settings, { aliasDuplicateObjects: false })
      return visit.BREAK
    },
  })
  const oldFolder = dirname(kit.configFile)
  const held = new Map(kit.files.map(({ origin, name }) => [origin, join(folder, name)]))
  const relocate = (setting: string) => {
    const path = resolve(oldFolder, setting)
    return held.get(path) ?? (isInFolder(oldFolder, path) ? join(folder, relative(oldFolder, path)) : path)
  }
  const changed: ConfigPath[] = []
  const relocated = mapPaths(settings, (path, { at, kind }) => {
    if (kind !== 'serverPath') changed.push(at)
    return relocate(path)
  })
  const values = new Document(relocated)
  for (const at of changed) document.setIn(at, values.getIn(at))
  const repositoryNodes = document.get('repositories')
  if (isCollection(repositoryNodes))
    visit(repositoryNodes, {
      Scalar(_, node) {
        if (typeof node.value !== 'string') return
        node.value = node.value.replace(/\$\{(env:[^}]+)\}/g, (whole, name) =>
          held.has(name) ? `\${file:${held.get(name)}}` : whole,
        )
      },
    })
  for (const [name, source] of Object.entries(sources)) {
    if (isFolder(source) && resolve(source.root) === oldFolder) document.setIn(['sources', name, 'root'], folder)
    if (getTraits(source).connection) {
      const at = ['sources', name, 'connection']
      document.setIn(at, String(document.getIn(at)).replace(CONNECTION_FILE, relocate))
    }
    if (awaitsRecovery) document.setIn(['sources', name, 'awaitingRecovery'], true)
  }
  return document
}
