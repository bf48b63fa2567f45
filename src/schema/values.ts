/** Schemas of the value types that all sections of holdfast.yaml share. */
import { z } from 'zod'

/** The name of a source, repository or other entry: up to 63 lower-case letters, digits, `-` and `_`. */
export const name = z.string().regex(/^[a-z0-9][a-z0-9_-]{0,62}$/, 'a name may have lower case letters, digits, "-" and "_"')
/** A literal secret, or a reference (`${env:NAME}`, `${file:/path}`) that the worker resolves when it needs the value. */
export const secret = z.string().min(1).describe('a secret reference: ${env:NAME} or ${file:/path}')
/** An AWS access key ID. If omitted, the AWS SDK looks for credentials in the environment, the profile and the instance role. */
export const awsKey = secret.optional().describe('a secret reference; by default the AWS environment variables, profile or role')
/** A duration such as `15m`. See `parseDurationSeconds`. */
export const duration = z.string().regex(/^\d+(s|m|h|d)$/, 'write a duration as a number and s, m, h or d, like 15m')
/** A size such as `16MB`, in powers of 1024. See `parseSizeBytes`. */
export const size = z.string().regex(/^\d+(B|kB|MB|GB|TB)$/, 'write a size as a number and B, kB, MB, GB or TB, like 16MB')
/** A program and its arguments. No shell is involved. */
export const command = z.array(z.string()).min(1).describe('a program and its arguments')
/** The directory of the PostgreSQL programs. */
export const binDir = z.string().optional().describe('folder of the PostgreSQL programs; by default Holdfast detects the matching version')
/** The operating system user that runs PostgreSQL programs if the worker is root. */
export const osUser = z.string().optional().describe('user that runs PostgreSQL programs if the worker runs as root')
/** The name of a host whose worker has the role `host:<name>`. */
export const taskHost = name.describe('host for steps that need local access; requires a worker with the role host:<name>')
