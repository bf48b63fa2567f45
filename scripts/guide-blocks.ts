/** Reads the code blocks of the documentation, so that tests can run them. */
import { readFileSync } from 'node:fs'

/**
 * Returns the first fenced code block of `docs/<page>` that is in `language` and contains `words`. Throws if there is
 * none.
 */
export function readGuideBlock(page: string, language: string, words: string): string {
  const blocks = readFileSync(new URL(`../docs/${page}`, import.meta.url), 'utf8').matchAll(/^```(\w*)\n(.*?)^```$/gms)
  const found = [...blocks].find(([, blockLanguage, text]) => blockLanguage === language && text?.includes(words))
  if (!found?.[2]) throw new Error(`docs/${page} has no ${language} block with "${words}"`)
  return found[2]
}
