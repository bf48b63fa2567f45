/** Checks the links of all Markdown files, and that the index of the documentation is complete. */
import { execFileSync } from 'node:child_process'
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { findDeadLinks } from '../../../scripts/markdown-links.ts'

const ROOT = join(import.meta.dirname, '../../..')
const files = execFileSync('git', ['ls-files', '--cached', '--others', '--exclude-standard', '*.md'], {
  cwd: ROOT,
  encoding: 'utf8',
})
  .trim()
  .split('\n')

it('recognizes missing files and anchors, and ignores code and absolute URLs', () => {
  const dir = mkdtempSync(join(tmpdir(), 'holdfast-links-'))
  onTestFinished(() => rmSync(dir, { recursive: true }))
  const page = join(dir, 'page.md')
  const dead = ['other.md', '#comment', 'page.md#1-run-pg_dump-2']
  const links = [...dead, '#1-run-pg_dump', 'page.md#1-run-pg_dump-1', 'https://example.com/a.md'].map(
    (link) => `[\`a\`](${link})`,
  )
  const code = ['`[a](span.md)`', '```sh', '# comment', '[a](block.md)', '```']
  writeFileSync(page, ['# 1. Run `pg_dump`', '## 1. Run `pg_dump`', ...code, ...links].join('\n'))
  expect(findDeadLinks([page])).toEqual(dead.map((link) => `${page}: ${link}`))
})

it('finds no dead relative link in the Markdown files of the project', () => {
  expect(files).toContain('docs/drivers/redis.md')
  expect(findDeadLinks(files.map((file) => join(ROOT, file)))).toEqual([])
})

it('finds every page in docs/README.md, which is also the sidebar of the site', () => {
  const index = readFileSync(join(ROOT, 'docs/README.md'), 'utf8')
  const listed = [...index.matchAll(/^- \[.+?\]\((.+?)\)/gm)].map(([, page]) => `docs/${page}`)
  expect(files.filter((file) => file.startsWith('docs/') && !listed.includes(file))).toEqual(['docs/README.md'])
})
