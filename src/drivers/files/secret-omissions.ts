import { excludedBy, type OmissionReason } from '../../core/omissions.ts'
import { type FilesSourceConfig, SECRET_NAMES } from './config.ts'

const INCLUDE_SECRETS_HINT = 'To back them up encrypted, add them to secrets.allow of the source. To accept this, add them to exclude'

export const secretContentReason = (rule: string): OmissionReason => ({
  cause: 'secret',
  reason: `contains a secret: ${rule}`,
  next: INCLUDE_SECRETS_HINT,
})

/** The default list of names is a guess that the user has not confirmed. A list of the user's own is a configured exclusion. */
export function secretNameReason({ secrets }: Pick<FilesSourceConfig, 'secrets'>): OmissionReason {
  return secrets.exclude.join('\0') === SECRET_NAMES.join('\0')
    ? { cause: 'secret', reason: 'the name suggests a secret', next: INCLUDE_SECRETS_HINT }
    : excludedBy('secrets.exclude')
}
