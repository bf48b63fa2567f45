/** Writes files that must never replace an existing file, such as keys. */
import { writeFile } from 'node:fs/promises'
import { type HoldfastError, errors } from '../../core/errors.ts'

/**
 * Writes a file that must not exist yet. `next` is the advice if it does.
 *
 * @throws INPUT_INVALID if the file exists or cannot be written.
 */
export async function writeNewFile(file: string, text: string, mode: number, next?: string): Promise<void> {
  await writeFile(file, text, { mode, flag: 'wx' }).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'EEXIST') throw fileExistsError(file, next)
    throw errors.inputInvalid(`Cannot write ${file}: ${error.message}`, { object: file, cause: error })
  })
}

/** Creates the INPUT_INVALID error for an existing file. By default, its advice is for `holdfast init`. */
export function fileExistsError(file: string, next?: string): HoldfastError {
  return errors.inputInvalid(`Cannot write ${file}: it already exists`, {
    object: file,
    next: next ?? 'choose other names: holdfast init --config <file> --keys <folder>',
  })
}
