/** Files and folders that the configuration names: a relative one is looked for beside the configuration, wherever a program is started. */
import { access } from 'node:fs/promises'
import { resolve } from 'node:path'
import type { ConfigPath, ConfigProblem } from './problem.ts'
import type { Config } from './schema.ts'
import { isVerbatimKey, mapFileReferences } from './secrets.ts'

/** Matches the keys whose value is a path on the worker's machine. */
const PATH_KEY = /(File|Dir)$|^pgbackrestConfig$/
/** Mappings with user-defined keys. Such a key is not a path setting, even if it ends in `File` or `Dir`. */
const USER_KEYED_MAPPINGS = ['publicKeys', 'env', 'config']

/** Returns the configuration with every local path resolved against `folder`. */
export const resolveConfigPaths = (config: Config, folder: string): Config => mapPaths(config, (path) => resolve(folder, path)) as Config

/** Reports relative paths that exist under the working directory, but not under the directory of the configuration file. */
export async function findMisplacedPaths(config: Config, folder: string, isWritten: (path: string) => boolean): Promise<ConfigProblem[]> {
  const found: { at: ConfigPath; path: string }[] = []
  mapPaths(config, (path, at) => {
    if (isWritten(path)) found.push({ at, path })
    return path
  })
  const problems = await Promise.all(
    found.map(async ({ at, path }) => {
      const [meant, other] = [resolve(folder, path), resolve(path)]
      if (meant === other || (await isAccessiblePath(meant)) || !(await isAccessiblePath(other))) return []
      return [
        { path: at, message: `there is no ${meant}. Relative paths start at the folder of the configuration: did you mean ${other}?` },
      ]
    }),
  )
  return problems.flat()
}

function mapPaths(value: unknown, change: (path: string, at: ConfigPath) => string, at: ConfigPath = []): unknown {
  if (typeof value === 'string') return isPathSetting(at) ? change(value, at) : mapFileReferences(value, (path) => change(path, at))
  if (Array.isArray(value)) return value.map((inner, index) => mapPaths(inner, change, [...at, index]))
  if (typeof value !== 'object' || value === null) return value
  return Object.fromEntries(
    Object.entries(value).map(([key, inner]) => [key, isVerbatimKey(key) ? inner : mapPaths(inner, change, [...at, key])]),
  )
}

function isPathSetting(at: ConfigPath): boolean {
  const [part, , key, inner] = at
  if (part === 'repositories' && key === 'path') return true
  if (part === 'sources' && key === 'gpg' && inner === 'home') return true
  return PATH_KEY.test(String(at.at(-1))) && !USER_KEYED_MAPPINGS.includes(String(at.at(-2)))
}

/** Returns true if the path exists and is accessible to this process. */
export const isAccessiblePath = (path: string): Promise<boolean> =>
  access(path).then(
    () => true,
    () => false,
  )
