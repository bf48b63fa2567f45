/** Schemas of the value types that all sections of holdfast.yaml share. */
import { z } from 'zod'
import { withKind } from './setting-kinds.ts'

/** The name of a source, repository or other entry: up to 63 lower-case letters, digits, `-` and `_`. */
export const name = z
  .string()
  .regex(/^[a-z0-9][a-z0-9_-]{0,62}$/, 'a name may have lower case letters, digits, "-" and "_"')
/**
 * Literal text, or a reference (`${env:NAME}`, `${file:/path}`, `${command:NAME}`) that the worker resolves when it
 * needs the value.
 */
export const reference = z.string().min(1).describe('a secret reference: ${env:NAME}, ${file:/path} or ${command:NAME}')
/** A password, token or private key. */
export const secret = withKind('secret', reference)
/** A part of a login that is not always confidential, such as a key ID. */
export const credential = withKind('credential', reference)
/** A URL or connection string that may contain secret references. */
export const address = withKind('address', reference)
/** A URL without secret references. */
export const plainUrl = withKind('address', z.url())
/** The path of a file that a recovery needs. */
export const file = withKind('file', z.string())
/** The path of a private key or a client certificate. */
export const credentialFile = withKind('credentialFile', z.string())
/** The path of a configuration file of another program. */
export const programConfig = withKind('programConfig', z.string())
/** The path of a folder of Holdfast, or of a file that can be recreated. */
export const localPath = withKind('path', z.string())
/** The path of a folder that belongs to a server. */
export const serverPath = withKind('serverPath', z.string())
/** The name or path of a program. */
export const program = withKind('program', z.string())
/** Text that is used as written. */
export const verbatim = withKind('verbatim', z.string())
/** The JSON body of an HTTP request. */
export const requestBody = withKind('verbatim', z.record(z.string(), z.json()))
/**
 * An AWS access key ID. If omitted, the AWS SDK looks for credentials in the environment, the profile and the instance
 * role.
 */
export const awsKey = credential
  .optional()
  .describe('a secret reference; by default the AWS environment variables, profile or role')
/** A duration such as `15m`. See `parseDurationSeconds`. */
export const duration = z.string().regex(/^\d+(s|m|h|d)$/, 'write a duration as a number and s, m, h or d, like 15m')
/** A size such as `16MB`, in powers of 1024. See `parseSizeBytes`. */
export const size = z
  .string()
  .regex(/^\d+(B|kB|MB|GB|TB)$/, 'write a size as a number and B, kB, MB, GB or TB, like 16MB')
/** A program and its arguments. No shell is involved. */
export const command = withKind('command', z.array(z.string())).min(1).describe('a program and its arguments')
/** The directory of the PostgreSQL programs. */
export const binDir = serverPath
  .optional()
  .describe('folder of the PostgreSQL programs; by default Holdfast detects the matching version')
/** The operating system user that runs PostgreSQL programs if the worker is root. */
export const osUser = z.string().optional().describe('user that runs PostgreSQL programs if the worker runs as root')
/** The name of a host whose worker has the role `host:<name>`. */
export const taskHost = name.describe(
  'host for steps that need local access; requires a worker with the role host:<name>',
)
