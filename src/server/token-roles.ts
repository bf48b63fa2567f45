/** Access tokens, and the role that each action requires. The tokens file stores names, roles and hashes, never the tokens themselves. */
import { createHash, randomBytes } from 'node:crypto'
import { readFile } from 'node:fs/promises'
import { z } from 'zod'
import { ROLES, type Role } from '../contract/queues-and-roles.ts'
import { errors } from '../core/errors.ts'
import { writeDurably } from '../repository/stores/durable-files.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import type { UPDATES } from '../contract/updates-and-signals.ts'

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
export type TokenRecord = z.infer<typeof recordSchema>

/** The authenticated user or agent. The name is recorded in the workflow history and in the audit log. */
export interface Principal {
  name: string
  role: Role
  /** The authentication method. `local` means that the caller is only known to be on this machine. */
  by: 'token' | 'proxy' | 'local'
  /** Marks an AI agent. An agent can only request destructive operations, and a person must confirm them. */
  agent?: true
}

/**
 * Reads the tokens file. Returns an empty list if the file does not exist.
 *
 * @throws CONFIG_INVALID if the file is unreadable or malformed, so that all access is denied.
 */
export async function readTokens(file: string): Promise<TokenRecord[]> {
  try {
    return fileSchema.parse(JSON.parse(await readFile(file, 'utf8'))).tokens
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'ENOENT') return []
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
 * @throws BUSY if a token with this name exists.
 */
export async function createToken(
  file: string,
  { name, role, expiresAt, agent }: Omit<TokenRecord, 'sha256' | 'createdAt'>,
): Promise<string> {
  const tokens = await readTokens(file)
  if (tokens.some((record) => record.name === name))
    throw errors.busy(`${name} already has a token`, { object: name, next: `revoke it first: holdfast token revoke ${name}` })
  const token = `hft_${randomBytes(32).toString('base64url')}`
  await writeTokens(file, [...tokens, { name, role, sha256: hashToken(token), createdAt: new Date().toISOString(), expiresAt, agent }])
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
  if (remaining.length === tokens.length) throw errors.notFound(`${name} has no token`, { object: name, next: 'holdfast token list' })
  await writeTokens(file, remaining)
}

const writeTokens = (file: string, tokens: TokenRecord[]) => writeDurably(file, `${JSON.stringify({ tokens }, null, 2)}\n`)

/** Returns the owner of a token, or undefined if the token is unknown, revoked or expired. `now` is in epoch milliseconds. */
export function authenticateToken(tokens: readonly TokenRecord[], token: string, now = Date.now()): Principal | undefined {
  // The comparison uses hashes, so its timing reveals nothing about a token.
  const sha256 = hashToken(token)
  const found = tokens.find((record) => record.sha256 === sha256)
  if (!found || (found.expiresAt !== undefined && Date.parse(found.expiresAt) <= now)) return undefined
  return { name: found.name, role: found.role, by: 'token', agent: found.agent }
}

/** Returns the SHA-256 hash of a token. A token has 256 random bits, so a slow password hash would add no security. */
const hashToken = (token: string): string => createHash('sha256').update(token).digest('hex')

/** The workflows that require the admin role. They delete recovery points, allow their deletion, or change who can decrypt them. */
const ADMIN_WORKFLOWS: readonly WorkflowType[] = ['deleteRecoveryPoint', 'holdRecoveryPoint', 'retention', 'rotateKeys']
/** Returns the lowest role that may start a workflow of this type. */
export const roleToStart = (type: WorkflowType): Role => (ADMIN_WORKFLOWS.includes(type) ? 'admin' : 'operator')

/** The name of a workflow update that an operator can send, such as `approve` or `pause`. */
export type UpdateName = keyof typeof UPDATES
/** The workflow updates that require the approver role, because they review another person's request. */
const APPROVER_UPDATES: readonly UpdateName[] = ['approve', 'reject', 'attestFenced']
/** Returns the lowest role that may send this update to a run. */
export const roleToUpdate = (update: UpdateName): Role => (APPROVER_UPDATES.includes(update) ? 'approver' : 'operator')

/** Returns true if the user's role is at least the role `needed`. */
export const hasRole = ({ role }: Principal, needed: Role): boolean => ROLES.indexOf(role) >= ROLES.indexOf(needed)

/**
 * Checks the role of a user.
 *
 * @param action - A verb phrase for the error message, such as `take a backup`.
 * @throws PERMISSION_DENIED if the user's role is lower than `needed`.
 */
export function requireRole(person: Principal, needed: Role, action: string): void {
  if (hasRole(person, needed)) return
  throw errors.permissionDenied(`${person.name} may not ${action}: the role ${needed} is required, not ${person.role}`, {
    object: person.name,
    next: `ask a user with that role, or create a token: holdfast token create --name <name> --role ${needed}`,
  })
}
