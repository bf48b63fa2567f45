/** Loads and validates holdfast.yaml, and resolves its relative paths against the directory of the file. */
import { dirname, resolve } from 'node:path'
import { type Document, LineCounter, parseDocument } from 'yaml'
import { errors, type HoldfastError } from '../core/errors.ts'
import { isAccessiblePath } from '../util/filesystem/missing-files.ts'
import { explainIssue } from './error-messages.ts'
import { getTraits } from '../drivers/registry.ts'
import { validateSemantics } from './validate.ts'
import { type ConfigProblem, findLine, formatConfigPath, type LocatedProblem } from './locate-problems.ts'
import { DEFAULT_CONFIG_FILE, readConfigFile } from './read-file.ts'
import { type Config, configSchema } from './schema.ts'
import { findSourceGroup, listSourceNodes } from './sites.ts'
import { separateServerSources } from './discovery/server-sources.ts'
import { registerSecretCommands } from '../util/settings/secret-commands.ts'
import { listCommandReferences, mapFileReferences } from '../util/settings/secrets.ts'
import { isPath, isVerbatim, listSettings, mapSettings, type Setting } from '../util/settings/setting-kinds.ts'

/**
 * Reads a configuration file and makes its local paths absolute. Its `secretCommands` become available to
 * `resolveSecret`. `loadInventories` adds the databases of its server sources.
 *
 * @throws CONFIG_INVALID if the file is unreadable or invalid. The message and `details.problems` list all problems
 *   with line and key.
 */
export const loadConfig = async (path: string): Promise<Config> => loadConfigText(await readConfigFile(path), path)

/** Like {@link loadConfig}, with `text` as the contents of the file at `path`. */
export async function loadConfigText(text: string, path: string): Promise<Config> {
  const { config, locate } = parseAndValidate(text, path)
  const folder = dirname(resolve(path))
  // Check only the relative paths that the user wrote in the file, not default values.
  const misplaced = await findMisplacedPaths(config, folder, (setting) => text.includes(setting))
  if (misplaced.length > 0) throw invalidConfigError(path, locate(misplaced))
  registerSecretCommands(config.secretCommands ?? {}, folder)
  return separateServerSources(mapPaths(config, (setting) => resolve(folder, setting)))
}

/**
 * Parses and validates configuration text without resolving paths. `file` is the file name for error messages, which
 * never quote secrets.
 */
export const parseConfig = (text: string, file: string): Config => parseAndValidate(text, file).config

function parseAndValidate(
  text: string,
  file: string,
): { config: Config; locate(problems: ConfigProblem[]): LocatedProblem[] } {
  const lines = new LineCounter()
  // The pretty errors of the YAML parser quote the source text, which may contain a secret.
  const document = parseDocument(text, { lineCounter: lines, prettyErrors: false })
  if (document.errors.length + document.warnings.length > 0)
    throw invalidConfigError(file, listSyntaxProblems(document, lines, text))
  const value: unknown = document.toJS() ?? {}
  const { success, data, error } = configSchema.safeParse(value)
  const problems: ConfigProblem[] = (error?.issues ?? []).flatMap((issue) => explainIssue(issue, value))
  validateSemantics(value, (path, message) => problems.push({ path, message }))
  if (success)
    problems.push(...findUnknownCommands(data), ...findBastionsInGroups(data), ...findInvalidWalSources(data))
  const locate = (all: ConfigProblem[]) =>
    all.map((problem) => ({ ...problem, line: findLine(document, problem.path, lines) }))
  if (success && problems.length === 0) return { config: data, locate }
  throw invalidConfigError(file, locate(problems))
}

/** Reports each `walSource` that names no source with archived WAL. */
function findInvalidWalSources({ sources }: Config): ConfigProblem[] {
  const valid = Object.entries(sources).flatMap(([name, source]) => (getTraits(source).archivesWal ? name : []))
  const advice = valid.length > 0 ? `write ${valid.join(' or ')}` : 'add one, or remove the line'
  const check = (path: string[], walSource: string | undefined) =>
    walSource === undefined || valid.includes(walSource)
      ? []
      : { path: [...path, 'walSource'], message: `"${walSource}" is not a postgres-physical source: ${advice}` }

  return Object.entries(sources).flatMap(([name, source]) => {
    const overrides = Object.entries(('allDatabases' in source && source.allDatabases?.settings) || {})
    return [
      check(['sources', name], getTraits(source).walSource),
      ...overrides.map(([database, { walSource }]) =>
        check(['sources', name, 'allDatabases', 'settings', database], walSource),
      ),
    ].flat()
  })
}

/** Reports each `${command:NAME}` that `secretCommands` does not declare. */
const findUnknownCommands = (config: Config): ConfigProblem[] =>
  listSettings(configSchema, config).flatMap(({ at, kind, value }) =>
    (isVerbatim(kind) ? [] : listCommandReferences(value))
      .filter((name) => !Object.hasOwn(config.secretCommands ?? {}, name))
      .map((name) => ({ path: at, message: `there is no command "${name}": declare it under secretCommands` })),
  )

/** Reports a bastion of a source with nodes or a failover group. The search for the primary would not use it. */
const findBastionsInGroups = (config: Config): ConfigProblem[] =>
  Object.entries(config.sources)
    .filter(
      ([name, source]) =>
        'ssh' in source && (findSourceGroup(config, name) || listSourceNodes(config, name).length > 0),
    )
    .map(([name]) => ({
      path: ['sources', name, 'ssh'],
      message: 'remove it: nodes and the sites of a failover group must be reachable directly',
    }))

function listSyntaxProblems(document: Document, lines: LineCounter, text: string): LocatedProblem[] {
  return [...document.errors, ...document.warnings].map(({ pos, message }) => {
    const { line } = lines.linePos(pos[0])
    const hasUnquotedReference = /[[{,][^'"]*\$\{/.test(text.split('\n')[line - 1] ?? '')
    const hint = hasUnquotedReference ? '; a reference like $' + '{env:NAME} inside { } or [ ] needs quotes' : ''
    return { path: [], message: `${message}${hint}`, line }
  })
}

function invalidConfigError(file: string, problems: LocatedProblem[]): HoldfastError {
  const sorted = [...problems].sort((a, b) => a.line - b.line)
  const text = sorted.map(
    ({ line, path, message }) => `  line ${line}: ${path.length > 0 ? `${formatConfigPath(path)}: ` : ''}${message}`,
  )
  const count = sorted.length === 1 ? 'one problem' : `${sorted.length} problems`
  return errors.configInvalid(`${file} has ${count}:\n${text.join('\n')}`, {
    object: file,
    next: `correct the named keys in ${file} and run holdfast doctor${file === DEFAULT_CONFIG_FILE ? '' : ` --config ${file}`}`,
    details: { problems: sorted.map(({ line, path, message }) => ({ line, path: formatConfigPath(path), message })) },
  })
}

/**
 * Reports relative paths that exist under the working directory, but not under the directory of the configuration file.
 */
async function findMisplacedPaths(
  config: Config,
  folder: string,
  isWritten: (path: string) => boolean,
): Promise<ConfigProblem[]> {
  const found: { at: Setting['at']; path: string }[] = []
  mapPaths(config, (path, { at }) => {
    if (isWritten(path)) found.push({ at, path })
    return path
  })
  const problems = await Promise.all(
    found.map(async ({ at, path }) => {
      const resolved = resolve(folder, path)
      const inCwd = resolve(path)
      if (resolved === inCwd || (await isAccessiblePath(resolved)) || !(await isAccessiblePath(inCwd))) return []
      const message = `there is no ${resolved}. Relative paths start at the folder of the configuration: did you mean ${inCwd}?`
      return [{ path: at, message }]
    }),
  )
  return problems.flat()
}

/**
 * Returns a copy of a configuration with `change` applied to each local path, in settings and in `${file:…}`
 * references.
 */
export function mapPaths<T>(config: T, change: (path: string, setting: Setting) => string): T {
  return mapSettings(configSchema, config, (setting) => {
    const { kind, value } = setting
    if (isVerbatim(kind)) return value
    return isPath(kind) ? change(value, setting) : mapFileReferences(value, (path) => change(path, setting))
  })
}
