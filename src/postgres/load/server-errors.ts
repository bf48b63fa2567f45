/**
 * Classifies the error messages of PostgreSQL during a load. pg_restore prints no SQLSTATE, so the text is the only
 * evidence.
 *
 * A message contains object names, which can read like any other message. Each pattern is therefore anchored to the
 * server's own words.
 */

/** The first pattern that matches decides. */
const PATTERNS = [
  // Only a superuser may become the owner of these objects.
  ['owner-denied', /^permission denied to change owner of (?:event trigger|foreign-data wrapper) /],
  ['parameter-denied', /^permission denied to set parameter /],
  ['function-denied', /^permission denied for function /],
  ['denied', /^(?:permission denied|must be|only) |^aggregate transition data type cannot be internal/],
  ['duplicate-rows', /^could not create unique index /],
  ['constraint-violated', /^insert or update on table ".*" violates foreign key constraint ".*"$/s],
  ['constraint-violated', /^(?:new row for relation|value for domain) .* violates check constraint ".*"$/s],
  ['constraint-violated', /^check constraint ".*" is violated by some row$/s],
  ['partitioned-foreign-key', /^cannot add NOT VALID foreign key on partitioned table /],
  ['missing-library', /^could not (?:access file|load library) /],
  ['undefined-role', /^role ".*" does not exist$/s],
  ['undefined-operator', /^operator does not exist: /],
  ['undefined-object', / does not exist$|^operator (?:class|family) ".*" does not exist for access method /],
  ['shell-type', / is only a shell$|^operator is only a shell: /],
] as const

/** An error message of the server, with its classification. Code decides by `kind`, and people read `message`. */
export interface ServerError {
  kind: (typeof PATTERNS)[number][0] | 'out-of-memory' | 'transient' | 'other'
  message: string
}

/** Matches the messages in which PostgreSQL quotes a value that a data type has rejected. */
const QUOTES_VALUE =
  /^(?:invalid input (?:syntax|value) |malformed \w+ literal|syntax error in ts|(?:value )?".*" is out of range|[^"]* out of range: ")/

/**
 * Classifies an error message, which has no details and no `ERROR:` prefix. Removes a rejected value, because messages
 * are stored unencrypted.
 */
export function parseServerError(message: string): ServerError {
  if (QUOTES_VALUE.test(message))
    return { kind: 'other', message: message.replace(/(?<=^|^value |: )"(?:.*"(?= is out of range)|.*)/s, '"…"') }
  const known = PATTERNS.find(([, pattern]) => pattern.test(message))
  if (known) return { kind: known[0], message }
  if (OUT_OF_MEMORY.test(removeNames(message))) return { kind: 'out-of-memory', message }
  return { kind: isTransientFailure(message) ? 'transient' : 'other', message }
}

/** Matches the name of an object, with the noun before it, or else the rest of a message from its first quoted text. */
const NAME_OR_VALUE =
  /(\b(?:column|relation|table|constraint|index|type|function|schema|parameter|extension|policy|role) "[^"]*")|(?:"|(?<!\w)').*/gs

/**
 * Removes quoted values from an error that occurred while rows were loaded. The input function of an extension's type
 * can quote a value in any wording.
 */
export function hideRowValues(error: ServerError): ServerError {
  if (error.kind !== 'other' || QUOTES_VALUE.test(error.message)) return error
  return { ...error, message: error.message.replace(NAME_OR_VALUE, (_, name?: string) => name ?? '"…"') }
}

/** Returns true if the role may not run the statement. */
export const isDenied = ({ kind }: ServerError): boolean =>
  ['denied', 'owner-denied', 'parameter-denied', 'function-denied'].includes(kind)

/** Returns true if the statement refers to an object or role that does not exist. */
export const isUndefined = ({ kind }: ServerError): boolean => kind === 'undefined-object' || kind === 'undefined-role'

/**
 * The server does not escape the quotes inside a name, so this removes everything from the first quote of a line to its
 * last.
 */
const removeNames = (text: string): string => text.replace(/".*"/g, '""')

/**
 * Parallel workers share their memory through /dev/shm, which has only 64 MB in a Docker container. The error then
 * names a full device.
 */
const OUT_OF_MEMORY = /out of memory|could not \w+ shared memory segment/

const TRANSIENT_FAILURE =
  /No space left on device|could not extend file|terminating connection|server closed the connection|no connection to the server|out of (?:shared )?memory|is (?:shutting down|in recovery mode)|canceling statement|too many clients/

/** Returns true if the text reports a failure of the server or host, such as a full disk. A retry may then succeed. */
export const isTransientFailure = (text: string): boolean => TRANSIENT_FAILURE.test(removeNames(text))

/** Returns true if the server's message says that a setting or a preloaded library is missing. */
export const isAboutMissingSetting = (message: string): boolean =>
  /unrecognized configuration parameter|preload/.test(removeNames(message)) || message.includes('_preload_libraries"')
