/**
 * Generates the random credentials behind tokens, sessions and sign-in links, and writes the files that store their
 * hashes.
 */
import { hash, randomBytes } from 'node:crypto'

/** Returns 256 random bits in base64url, after the prefix and an underscore. */
export const generateCredential = (prefix: string): string => `${prefix}_${randomBytes(32).toString('base64url')}`

/**
 * Returns the SHA-256 hash of a credential in hex. A credential has 256 random bits, so a slow password hash would add
 * no security.
 */
export const hashCredential = (credential: string): string => hash('sha256', credential)
