/** Adapts links that were written for GitHub to the site, and checks them. */
import { existsSync, mkdirSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join, relative, resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { MarkdownRenderer } from 'vitepress'
import { findDeadLinks } from '../../scripts/markdown-links.ts'

export const DOCS = fileURLToPath(new URL('..', import.meta.url))
const ROOT = join(DOCS, '..')
const { GITHUB_SERVER_URL = 'https://github.com', GITHUB_REPOSITORY, GITHUB_SHA = 'HEAD' } = process.env
/** Undefined outside GitHub Actions. The site then contains a plain-text copy of each linked file. */
export const REPOSITORY_URL = GITHUB_REPOSITORY && `${GITHUB_SERVER_URL}/${GITHUB_REPOSITORY}`

/** Paths from the project's root. */
const linkedFiles = new Set<string>()
const getCopyPath = (path: string) => `files/${path}.txt`

/** Points each relative link that does not name a page of the site to the repository, or to a copy of the file. */
export function rewriteLinks(markdown: MarkdownRenderer, base: string): void {
  markdown.core.ruler.push('project-links', ({ tokens, env }) => {
    for (const token of tokens.flatMap(({ children }) => children ?? [])) {
      const href = token.type === 'link_open' && token.attrGet('href')
      if (!href || /^(#|[a-z]+:)/.test(href)) continue
      const [target, anchor] = href.split(/(?=#)/)
      const path = relative(ROOT, resolve(dirname(env.path), target))
      if (/^docs\/.*\.md$/.test(path)) {
        token.attrSet('href', href.replace('README.md', 'index.md'))
      } else if (REPOSITORY_URL) {
        token.attrSet('href', `${REPOSITORY_URL}/blob/${GITHUB_SHA}/${path}${anchor ?? ''}`)
      } else {
        linkedFiles.add(path)
        token.attrSet('href', base + getCopyPath(path))
        token.attrSet('target', '_blank')
      }
    }
  })
}

/** Writes the copies that `rewriteLinks` refers to. The copy of a folder is a list of its entries. */
export function copyLinkedFiles(outDir: string): void {
  for (const path of linkedFiles) {
    const [source, copy] = [join(ROOT, path), join(outDir, getCopyPath(path))]
    if (!existsSync(source)) continue
    const text = statSync(source).isDirectory() ? readdirSync(source).join('\n') : readFileSync(source, 'utf8')
    mkdirSync(dirname(copy), { recursive: true })
    // The byte order mark selects UTF-8 if the web server sends no charset.
    writeFileSync(copy, `\uFEFF${text}`)
  }
}

/** Throws if a link is dead in the Markdown pages or in the built HTML. VitePress itself does not check anchors. */
export function checkLinks(pages: string[], outDir: string, base: string): void {
  const dead = findDeadLinks(pages.map((page) => join(DOCS, page)))
  const origin = 'https://site.invalid'
  for (const page of readdirSync(outDir, { recursive: true, encoding: 'utf8' }).filter((file) => file.endsWith('.html'))) {
    for (const [, href] of readFileSync(join(outDir, page), 'utf8').matchAll(/<a [^>]*?href="([^"]+)"/g)) {
      const url = new URL(href, origin + base + page)
      if (url.origin !== origin) continue
      const file = join(outDir, url.pathname.replace(/\/$/, '/index.html').slice(base.length))
      const id = decodeURIComponent(url.hash.slice(1))
      const exists = url.pathname.startsWith(base) && existsSync(file)
      if (!exists || (id && !readFileSync(file, 'utf8').includes(` id="${id}"`))) dead.push(`${page}: ${href}`)
    }
  }
  if (dead.length) throw new Error(`These links name a missing file or heading. Correct them, and run npm run docs again:\n${dead.join('\n')}`)
}
