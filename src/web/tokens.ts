/** Stores access tokens. The tokens file has names, roles and hashes, never the tokens themselves. */
import { readFile } from 'node:fs/promises'
import { z } from 'zod'
import { ROLES } from '../contract/queues-and-roles.ts'
import { hasErrnoCode, errors } from '../core/errors.ts'
import { isSamePerson } from '../core/person-names.ts'
import { generateCredential, hashCredential } from './credentials.ts'
import type { Principal } from './roles.ts'
import { writePrivateFile } from '../util/filesystem/durable-files.ts'

/** Matches an access token. The fixed prefix makes leaked tokens detectable in URLs, logs and source code. */
export const TOKEN_PATTERN = /hft_[\w-]{43}/

const recordSchema = z.strictObject({
  name: z.string(),
  role: z.enum(ROLES),
  sha256: z.string(),
  createdAt: z.string(),
  expiresAt: z.string().optional(),
  agent: z.literal(true).optional(),
})
const fileSchema = z.strictObject({ tokens: z.array(recordSchema) })
type TokenRecord = z.infer<typeof recordSchema>

/**
 * Reads the tokens file. Returns an empty list if the file does not exist.
 *
 * @throws CONFIG_INVALID if the file is unreadable or malformed, so that all access is denied.
 */
export async function readTokens(file: string): Promise<TokenRecord[]> {
  try {
    return fileSchema.parse(JSON.parse(await readFile(file, 'utf8'))).tokens
  } catch (error) {
    if (hasErrnoCode(error, 'ENOENT')) return []
    throw errors.configInvalid(`Cannot read the tokens in ${file}`, {
      object: file,
      next: `make ${file} readable, or delete it and create the tokens again: holdfast token create --name <name> --role <role>`,
      cause: error,
    })
  }
}

/**
 * Creates a token and stores its hash. The returned token cannot be retrieved again.
 *
 * @throws BUSY if a token has this name, in any spelling.
 */
export async function createToken(
  file: string,
  { name, role, expiresAt, agent }: Omit<TokenRecord, 'sha256' | 'createdAt'>,
): Promise<string> {
  const tokens = await readTokens(file)
  const owner = tokens.find((record) => isSamePerson(record.name, name))?.name
  if (owner !== undefined)
    throw errors.busy(`${owner} already has a token`, {
      object: name,
      next: `revoke it first: holdfast token revoke ${owner}`,
    })
  const token = generateCredential('hft')
  await writeTokens(file, [
    ...tokens,
    { name, role, sha256: hashCredential(token), createdAt: new Date().toISOString(), expiresAt, agent },
  ])
  return token
}

/**
 * Deletes an access token. The server rejects the token from the next request on.
 *
 * @throws NOT_FOUND if no token has this name.
 */
export async function revokeToken(file: string, name: string): Promise<void> {
  const tokens = await readTokens(file)
  const remaining = tokens.filter((record) => record.name !== name)
  if (remaining.length === tokens.length)
    throw errors.notFound(`${name} has no token`, { object: name, next: 'holdfast token list' })
  await writeTokens(file, remaining)
}

const writeTokens = (file: string, tokens: TokenRecord[]) =>
  writePrivateFile(file, `${JSON.stringify({ tokens }, null, 2)}\n`)

/** Returns the owner of a token, or undefined if the token is unknown, revoked or expired. */
export function authenticateToken(tokens: readonly TokenRecord[], token: string): Principal | undefined {
  // The comparison uses hashes, so its timing reveals nothing about a token.
  const sha256 = hashCredential(token)
  const found = tokens.find((record) => record.sha256 === sha256)
  if (!found || (found.expiresAt !== undefined && Date.parse(found.expiresAt) <= Date.now())) return undefined
  return { name: found.name, role: found.role, by: 'token', agent: found.agent }
}
