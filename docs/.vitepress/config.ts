/** Configures the documentation site. `npm run docs` builds it into docs/.vitepress/dist. */
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import { slug } from 'github-slugger'
import { type DefaultTheme, defineConfig } from 'vitepress'
import { checkLinks, copyLinkedFiles, DOCS, REPOSITORY_URL, rewriteLinks } from './links.ts'

/** The path under which the site is served, such as `/holdfast/` on GitHub Pages. */
const base = `${process.env['DOCS_BASE_PATH'] ?? ''}/`

/** Builds the sidebar from docs/README.md: each heading is a group, and each list item that starts with a link to a page is an entry. */
function readSidebar(): DefaultTheme.SidebarItem[] {
  const [, ...sections] = readFileSync(join(DOCS, 'README.md'), 'utf8').split(/^## /m)
  const groups = sections.map((section) => ({
    text: section.slice(0, section.indexOf('\n')),
    collapsed: false,
    items: [...section.matchAll(/^- \[(.+?)\]\(([\w/-]+)\.md\)/gm)].map(([, text, page]) => ({ text, link: `/${page}` })),
  }))
  return groups.filter(({ items }) => items.length > 0)
}

export default defineConfig({
  title: 'Holdfast',
  description: 'Backup and disaster recovery for PostgreSQL and the systems around it',
  base,
  rewrites: { 'README.md': 'index.md' },
  ignoreDeadLinks: 'localhostLinks',
  markdown: {
    // The same files are read on GitHub, so the site uses its anchors, and braces are plain text.
    anchor: { slugify: slug },
    attrs: { disable: true },
    languageAlias: { conf: 'ini' },
    config(markdown) {
      rewriteLinks(markdown, base)
      const { fence, code_inline: codeSpan } = markdown.renderer.rules
      markdown.renderer.rules.code_inline = (...args) => codeSpan!(...args).replace('<code', '<code v-pre')
      markdown.renderer.rules.fence = (tokens, index, ...rest) => {
        const { info, content } = tokens[index]
        return info.trim() === 'mermaid' ? `<MermaidDiagram source="${encodeURIComponent(content)}" />` : fence!(tokens, index, ...rest)
      }
    },
  },
  themeConfig: {
    sidebar: readSidebar(),
    outline: [2, 3],
    search: { provider: 'local', options: { detailedView: true } },
    socialLinks: REPOSITORY_URL ? [{ icon: 'github', link: REPOSITORY_URL }] : [],
  },
  // Mermaid and the search index are large, but are loaded only on demand.
  vite: { build: { chunkSizeWarningLimit: 2000 } },
  buildEnd({ pages, outDir }) {
    copyLinkedFiles(outDir)
    checkLinks(pages, outDir, base)
  },
})
