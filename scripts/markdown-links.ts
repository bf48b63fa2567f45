/**
 * Checks the relative links of Markdown files, with GitHub's rules for anchors. Used by a unit test and by the build of
 * the site.
 */
import { existsSync, readFileSync } from 'node:fs'
import { dirname, resolve } from 'node:path'

const FENCED_BLOCK = /^ *(`{3,}).*\n[\s\S]*?^ *\1 *$/gm
const CODE_SPAN = /(`+).+?\1/g
/** Matches an inline link, an image or a link definition, and captures its target. */
const LINK = /(?:\]\(|^\[[^\]]+\]: +)([^\s)]+)/gm
const ABSOLUTE_URL = /^[a-z][a-z\d+.-]*:/i

const readProse = (file: string): string => readFileSync(file, 'utf8').replace(FENCED_BLOCK, '')

/**
 * Returns the anchors that GitHub generates for the headings of a file. A repeated heading gets the suffix `-1`, `-2`
 * and so on.
 */
function listAnchors(file: string): Set<string> {
  const anchors = new Set<string>()
  for (const [, heading = ''] of readProse(file).matchAll(/^#{1,6} +(.*?) *$/gm)) {
    const slug = heading
      .replace(/\]\([^)]*\)/g, '')
      .toLowerCase()
      .replace(/[^\p{L}\p{M}\p{Nd}_ -]/gu, '')
      .replaceAll(' ', '-')
    let anchor = slug
    for (let repeat = 1; anchors.has(anchor); repeat++) anchor = `${slug}-${repeat}`
    anchors.add(anchor)
  }
  return anchors
}

/**
 * Returns `FILE: LINK` for each relative link whose target is missing, or whose anchor is not a heading of the linked
 * Markdown file.
 */
export function findDeadLinks(files: string[]): string[] {
  const anchorsByFile = new Map<string, Set<string>>()
  const isDead = (file: string, link: string): boolean => {
    const [path, anchor] = decodeURIComponent(link).split('#')
    const target = path ? resolve(dirname(file), path) : file
    if (!existsSync(target)) return true
    if (!anchor || !target.endsWith('.md')) return false
    if (!anchorsByFile.has(target)) anchorsByFile.set(target, listAnchors(target))
    return !anchorsByFile.get(target)?.has(anchor)
  }
  return files.flatMap((file) =>
    [...readProse(file).replace(CODE_SPAN, '').matchAll(LINK)]
      .map(([, link = '']) => link)
      .filter((link) => !ABSOLUTE_URL.test(link) && isDead(file, link))
      .map((link) => `${file}: ${link}`),
  )
}
