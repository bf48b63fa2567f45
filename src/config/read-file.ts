/**
 * Reads the text of holdfast.yaml. Every command loads this module, so it must not import the YAML parser or the
 * schemas.
 */
import { readFile } from 'node:fs/promises'
import { errors } from '../core/errors.ts'

/** The configuration file that commands read if no other is given. */
export const DEFAULT_CONFIG_FILE = 'holdfast.yaml'

/** Returns the text of a configuration file, or throws CONFIG_INVALID. */
export function readConfigFile(path: string): Promise<string> {
  return readFile(path, 'utf8').catch((cause: NodeJS.ErrnoException) => {
    throw errors.configInvalid(
      `Cannot read the configuration ${path}: ${cause.code === 'ENOENT' ? 'there is no such file' : cause.code}`,
      {
        object: path,
        next: 'give its path with --config, or write a new one: holdfast init',
        cause,
      },
    )
  })
}
