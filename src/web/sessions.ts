/**
 * Stores sessions and one-time sign-in links in `access.sessionsDir`, so that they survive a restart and the command
 * line can create links for a running server. Each is one file, named after the hash of its credential, so that
 * concurrent processes need no lock.
 */
import { readdir, readFile, rm, unlink } from 'node:fs/promises'
import { join } from 'node:path'
import type { Config } from '../config/schema.ts'
import { errors, ignoreErrno, messageOf } from '../core/errors.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { readJson, removeDurably, syncFolder, writePrivateFile } from '../util/filesystem/durable-files.ts'
import { generateCredential, hashCredential } from './credentials.ts'
import type { OidcAccount } from './oidc-users.ts'
import { DEFAULT_WEB_PORT } from '../contract/urls.ts'

type Access = Config['access']

/** The owner of a session or a sign-in link. */
export interface SessionUser {
  name: string
  /** Set for a user who signed in by OIDC. Any other user has used a sign-in link, and is an admin. */
  oidc?: OidcAccount
}

interface SessionRecord {
  user: SessionUser
  /** ISO 8601. */
  expiresAt: string
}

type RecordKind = 'session' | 'link'

const LINK_MINUTES = 15
/** The validity of a sign-in link, as a verb phrase for messages. */
export const SIGN_IN_LINK_TERMS = `works once, within ${LINK_MINUTES} minutes`

/**
 * Creates a link that signs its first user in as an admin. Opening the link only shows a button, so a link preview does
 * not use it up.
 *
 * Print the link only to a terminal or on request. A service must print `holdfast sign-in` instead, because more people
 * can read its log than its configuration.
 *
 * @param name - The user name for the audit log.
 * @param pageUrl - The base URL of the web UI.
 * @throws INPUT_INVALID if `pageUrl` is not an HTTP URL.
 * @throws CONFIG_INVALID if `access.sessionsDir` is not writable.
 */
export async function createSignInLink(
  access: Access,
  { name, pageUrl }: { name: string; pageUrl: string },
): Promise<{ url: string; expiresAt: string }> {
  const url = URL.parse('/sign-in/link', pageUrl)
  if (!url?.protocol.startsWith('http'))
    throw errors.inputInvalid(`"${pageUrl}" is not the address of a web page`, {
      next: 'use a URL like https://backup.example.com',
    })
  const { credential, expiresAt } = await storeRecord(access, 'link', { name }, LINK_MINUTES * 60)
  return { url: `${url}?code=${credential}`, expiresAt }
}

/** Returns the owner of a sign-in link without using it up, or undefined if the link is unknown, used or expired. */
export const readSignInLink = (access: Access, code: string) => readUser(recordPath(access, 'link', code))

/**
 * Uses up a sign-in link and returns its owner. If calls are concurrent, only the call that removes the file succeeds.
 */
export async function redeemSignInLink(access: Access, code: string): Promise<SessionUser | undefined> {
  const path = recordPath(access, 'link', code)
  const user = await readUser(path)
  if (!user || !(await unlink(path).then(() => true, ignoreErrno('ENOENT')))) return undefined
  await syncFolder(access.sessionsDir)
  return user
}

/**
 * Starts a session that lasts for `access.sessionLifetime`, and returns its secret ID.
 *
 * @throws CONFIG_INVALID if `access.sessionsDir` is not writable.
 */
export const startSession = async (access: Access, user: SessionUser): Promise<string> =>
  (await storeRecord(access, 'session', user, parseDurationSeconds(access.sessionLifetime))).credential

/** Returns the owner of a session, or undefined if the session is unknown, ended or expired. */
export const readSession = (access: Access, id: string) => readUser(recordPath(access, 'session', id))

/** Ends a session. Does nothing if it does not exist. */
export async function endSession(access: Access, id: string): Promise<void> {
  if (await readSession(access, id)) await removeDurably(recordPath(access, 'session', id))
}

const recordPath = ({ sessionsDir }: Access, kind: RecordKind, credential: string): string =>
  join(sessionsDir, `${kind}-${hashCredential(credential)}.json`)

async function readUser(path: string): Promise<SessionUser | undefined> {
  const record = await readJson<SessionRecord>(path)
  return record && Date.parse(record.expiresAt) > Date.now() ? record.user : undefined
}

async function storeRecord(access: Access, kind: RecordKind, user: SessionUser, lifetimeSeconds: number) {
  const credential = generateCredential(kind)
  const expiresAt = new Date(Date.now() + 1000 * lifetimeSeconds).toISOString()
  try {
    await writePrivateFile(
      recordPath(access, kind, credential),
      JSON.stringify({ user, expiresAt } satisfies SessionRecord),
    )
    await removeExpiredRecords(access)
  } catch (cause) {
    throw errors.configInvalid(`Cannot store the ${kind} in ${access.sessionsDir}: ${messageOf(cause)}`, {
      object: access.sessionsDir,
      next: 'run the command as the user of the server, or set access.sessionsDir to a folder that this user can write to',
      cause,
    })
  }
  return { credential, expiresAt }
}

async function removeExpiredRecords({ sessionsDir }: Access): Promise<void> {
  for (const name of await readdir(sessionsDir)) {
    const path = join(sessionsDir, name)
    if (/^(session|link)-[0-9a-f]{64}\.json$/.test(name) && !(await readUser(path))) await rm(path, { force: true })
  }
}

const pageUrlPath = ({ sessionsDir }: Access): string => join(sessionsDir, 'page-url')

/**
 * Records the address that the server listens on, for {@link findPageUrl}. A server with a read-only folder records
 * nothing.
 */
export const recordPageUrl = (access: Access, url: string): Promise<void> =>
  writePrivateFile(pageUrlPath(access), url).catch(ignoreErrno('EROFS', 'EACCES', 'EEXIST', 'ENOENT'))

/**
 * Returns the base URL of the web UI: the configured one, or the address of the server that started last, or the
 * default address.
 */
export async function findPageUrl({
  access,
  notifications,
}: Pick<Config, 'access' | 'notifications'>): Promise<string> {
  const configured = notifications.pageUrl ?? (access.oidc && new URL(access.oidc.redirectUrl).origin)
  const url = configured ?? (await readFile(pageUrlPath(access), 'utf8').catch(ignoreErrno('ENOENT', 'EACCES')))
  return url?.replace(/\/$/, '') ?? `http://127.0.0.1:${DEFAULT_WEB_PORT}`
}
