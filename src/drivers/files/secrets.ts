/**
 * Detects secrets by file name and content, and defines the reasons for omitting such files. The rules are narrow to
 * avoid false positives, and results never contain the matched text.
 */
import { crc32 } from 'node:zlib'
import { excludedBy, type OmissionReason } from '../../core/points/omissions.ts'

/**
 * File names that usually hold secrets, and the default of `secrets.exclude`. SSH keys are listed by exact name,
 * because `id_*` would also exclude unrelated files from every backup. Keys with other names are detected by their
 * content.
 */
export const SECRET_NAMES = [
  '.env',
  '.env.!(example|sample|template|dist)',
  '*.key',
  '*.pem',
  '*.p12',
  '*.pfx',
  '*.jks',
  '*.keystore',
  '*.kdbx',
  '*.ppk',
  'id_{rsa,dsa,ecdsa,ecdsa_sk,ed25519,ed25519_sk}',
  'secret{s,}.{yaml,yml,json,toml,env}',
  '.netrc',
  '.pgpass',
  '.htpasswd',
  '.vault-token',
  '**/.aws/credentials',
  '**/.docker/config.json',
]

/**
 * Maximum size of a file that is buffered until its secret scan is complete. A larger file is scanned before it is
 * archived.
 */
export const MAX_BUFFERED_SCAN_BYTES = 8 * 1024 * 1024

const SECRET_RULES = [
  { name: 'private key', pattern: /-----BEGIN (?:[A-Z0-9]+ )*PRIVATE KEY(?: BLOCK)?-----/ },
  { name: 'age identity', pattern: /AGE-SECRET-KEY-1[QPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L]{58}/ },
  { name: 'AWS access key', pattern: /(?<![A-Z0-9])(?:AKIA|ASIA)[A-Z2-7]{16}(?![A-Z0-9])/ },
  {
    name: 'AWS secret key',
    pattern: /aws_?secret_?(?:access_?)?key["']?\s{0,5}[:=]\s{0,5}["']?[A-Za-z0-9/+]{40}(?![A-Za-z0-9/+=])/i,
  },
  {
    name: 'GitHub token',
    pattern: /(?<![A-Za-z0-9])(?:gh[pousr]_[A-Za-z0-9]{36}|github_pat_[A-Za-z0-9_]{82})(?![A-Za-z0-9_])/,
  },
  { name: 'GitLab token', pattern: /(?<![A-Za-z0-9])glpat-[A-Za-z0-9_-]{20}(?![A-Za-z0-9_-])/ },
  { name: 'Slack token', pattern: /(?<![A-Za-z0-9])xox[abeprs]-[A-Za-z0-9-]{20,}/ },
  { name: 'Stripe key', pattern: /(?<![A-Za-z0-9])[sr]k_live_[A-Za-z0-9]{24,}/ },
  { name: 'Google API key', pattern: /(?<![A-Za-z0-9])AIza[A-Za-z0-9_-]{35}(?![A-Za-z0-9_-])/ },
  { name: 'Vault token', pattern: /(?<![A-Za-z0-9])hv[sb]\.[A-Za-z0-9_-]{24,}/ },
  { name: 'npm token', pattern: /(?<![A-Za-z0-9])npm_[A-Za-z0-9]{36}(?![A-Za-z0-9])/ },
  { name: 'PyPI token', pattern: /pypi-AgEIcHlwaS5vcmc[A-Za-z0-9_-]{50,}/ },
  { name: 'SendGrid key', pattern: /(?<![A-Za-z0-9])SG\.[A-Za-z0-9_-]{22}\.[A-Za-z0-9_-]{43}(?![A-Za-z0-9_-])/ },
]

/** Changes whenever the rules change, so that files that passed older rules are scanned again. */
export const SECRET_RULES_VERSION = crc32(SECRET_RULES.map(({ pattern }) => pattern).join('\n')).toString(16)

/**
 * A quick test for text that may contain a secret. It is about four times as fast as the full rules, and most files do
 * not match it.
 */
const PREFILTER =
  /-----BEGIN |AGE-SECRET-KEY-1|A[KS]IA|[Ss][Ee][Cc][Rr][Ee][Tt]|gh[pousr]_|github_pat_|glpat-|xox[abeprs]-|[sr]k_live_|AIza|hv[sb]\.|npm_|pypi-AgEI|SG\./

/** Returns the kind of secret that the text contains, such as `private key`, or undefined if no secret is detected. */
export function detectSecret(text: string): string | undefined {
  return PREFILTER.test(text) ? SECRET_RULES.find(({ pattern }) => pattern.test(text))?.name : undefined
}

/** Number of bytes from the end of the previous chunk that are scanned again, because a secret may span two chunks. */
const OVERLAP_BYTES = 256

/** Scans a file for secrets, chunk by chunk. */
export class SecretScanner {
  #tail = ''
  /** The kind of secret that was detected first, such as `private key`. Undefined if no secret was found. */
  found: string | undefined

  add(bytes: Buffer): void {
    if (this.found !== undefined) return
    // A chunk without text can only complete a secret that began in the previous chunk.
    const end = hasAsciiRun(bytes) ? bytes.length : MIN_SECRET_BYTES
    this.found = detectSecret(this.#tail + bytes.toString('latin1', 0, end))
    this.#tail = (this.#tail + bytes.toString('latin1', Math.max(0, bytes.length - OVERLAP_BYTES))).slice(
      -OVERLAP_BYTES,
    )
  }
}

/** Every rule matches at least this many consecutive ASCII characters. */
const MIN_SECRET_BYTES = 20

/**
 * Returns true if `bytes` has `MIN_SECRET_BYTES` consecutive ASCII characters, which compressed or encrypted data
 * rarely has. Such a run covers the first 8 bytes of some 12-byte block, so only those bytes are tested at first.
 */
function hasAsciiRun(bytes: Buffer): boolean {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length)
  for (let at = 0, last = bytes.length - 8; at <= last; at += 12) {
    if (((view.getInt32(at, true) | view.getInt32(at + 4, true)) & 0x80808080) !== 0) continue
    let start = at
    let end = at + 8
    while (start > 0 && view.getInt8(start - 1) >= 0) start -= 1
    while (end < bytes.length && end - start < MIN_SECRET_BYTES && view.getInt8(end) >= 0) end += 1
    if (end - start >= MIN_SECRET_BYTES) return true
  }
  return false
}

const INCLUDE_SECRETS_HINT =
  'To back them up encrypted, add them to secrets.allow of the source. To silence this warning, add them to exclude'

export const secretContentReason = (rule: string): OmissionReason => ({
  id: 'secret-content',
  cause: 'secret',
  reason: `contains a secret: ${rule}`,
  next: INCLUDE_SECRETS_HINT,
})

/**
 * Returns the reason to report for a file that was left out because of its name. With the default `secrets.exclude`
 * list, the file is reported as a suspected secret. With a custom list, the file is reported as a configured exclusion.
 */
export function secretNameReason({ secrets }: { secrets: { exclude: string[] } }): OmissionReason {
  return secrets.exclude.join('\0') === SECRET_NAMES.join('\0')
    ? { id: 'secret-name', cause: 'secret', reason: 'the name suggests a secret', next: INCLUDE_SECRETS_HINT }
    : excludedBy('secrets.exclude')
}
