/** For whom everything that is stored from now on is encrypted: the recipients, and the one whose key is kept in a safe. */
import type { Config } from './schema.ts'

/** Returns the age recipients that new data is encrypted for, including the break-glass key. */
export function listRecipients({ recipients, breakGlass }: Pick<Config['encryption'], 'recipients' | 'breakGlass'>): string[] {
  return [...new Set(breakGlass === undefined ? recipients : [...recipients, breakGlass])]
}
