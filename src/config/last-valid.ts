/**
 * Keeps a copy of the configuration that `holdfast up` applied last, so that an invalid file does not stop the backups
 * after a restart.
 */
import { readFile, rm } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { writePrivateFile } from '../util/filesystem/durable-files.ts'
import { loadConfigText } from './load.ts'
import { readConfigFile } from './read-file.ts'
import type { Config } from './schema.ts'

/** A configuration, and the text that it was loaded from. */
interface ConfigVersion {
  config: Config
  text: string
}

const copyPath = (stateDir: string): string => join(stateDir, 'last-valid.yaml')

/** Files in the same folder share the default state directory, so the first line of the copy names its original. */
const formatHeader = (file: string): string => `# The last valid version of ${JSON.stringify(resolve(file))}\n`

/** Like `loadConfig`, but also returns the text. */
export async function loadConfigVersion(file: string): Promise<ConfigVersion> {
  const text = await readConfigFile(file)
  return { config: await loadConfigText(text, file), text }
}

/**
 * Loads the configuration file. If that fails, returns the last valid version instead, with the file's error as
 * `rejection`. Relative paths start at the folder of `file` in both cases.
 *
 * @throws CONFIG_INVALID if the file is unreadable or invalid, and no valid copy of it exists.
 */
export async function loadConfigOrLastValid(
  file: string,
  stateDir: string,
): Promise<ConfigVersion & { rejection?: unknown }> {
  try {
    return await loadConfigVersion(file)
  } catch (rejection) {
    const header = formatHeader(file)
    const copy = await readFile(copyPath(stateDir), 'utf8').catch(() => '')
    if (!copy.startsWith(header)) throw rejection
    const text = copy.slice(header.length)
    return { config: await loadConfigText(text, file).catch(() => Promise.reject(rejection)), text, rejection }
  }
}

/**
 * Saves the text of the configuration in use. Only the owner can read the copy, because the text may contain secrets.
 */
export async function saveLastValid(file: string, stateDir: string, text: string): Promise<void> {
  await writePrivateFile(copyPath(stateDir), formatHeader(file) + text).catch(async (error: unknown) => {
    // An outdated copy could bring back old retention rules.
    await rm(copyPath(stateDir), { force: true })
    throw error
  })
}

/** Returns true if `holdfast up` has applied this text of the configuration file last. */
export const isLastValid = async (file: string, stateDir: string, text: string): Promise<boolean> =>
  (await readFile(copyPath(stateDir), 'utf8').catch(() => '')) === formatHeader(file) + text
