/**
 * Generates the random credentials behind tokens, sessions and sign-in links, and writes the files that store their
 * hashes.
 */
import { hash, randomBytes } from 'node:crypto'
import { lchown, mkdir, stat } from 'node:fs/promises'
import { dirname } from 'node:path'
import { writeDurably } from '../util/filesystem/durable-files.ts'

/** Returns 256 random bits in base64url, after the prefix and an underscore. */
export const generateCredential = (prefix: string): string => `${prefix}_${randomBytes(32).toString('base64url')}`

/**
 * Returns the SHA-256 hash of a credential in hex. A credential has 256 random bits, so a slow password hash would add
 * no security.
 */
export const hashCredential = (credential: string): string => hash('sha256', credential)

/** Atomically writes a file that only its owner can read, and creates its folder if it is missing. */
export async function writeCredentialFile(path: string, text: string): Promise<void> {
  if (await mkdir(dirname(path), { recursive: true, mode: 0o700 })) await inheritOwner(dirname(path))
  await writeDurably(path, text)
  await inheritOwner(path)
}

/**
 * Under sudo, assigns a new file to the owner of its folder. Otherwise a server that runs as that user could not read
 * it.
 */
async function inheritOwner(path: string): Promise<void> {
  if (process.getuid?.() !== 0) return
  const { uid, gid } = await stat(dirname(path))
  await lchown(path, uid, gid)
}
