/** Checks that the examples in docs/retention.md are valid configuration and produce the documented rules. */
import { readFileSync } from 'node:fs'
import { expect, it } from 'vitest'
import { parseDocument } from 'yaml'
import { parseConfig } from '../../../src/config/load.ts'
import { resolveRetentionRules } from '../../../src/config/merge-retention-settings.ts'

const page = readFileSync(new URL('../../../docs/retention.md', import.meta.url), 'utf8')
const [source = '', kinds = '', repositories = '', _shrink = '', limited = '', classes = ''] = [
  ...page.matchAll(/```yaml\n([\s\S]*?)```/g),
].map(([, block]) => block ?? '')

/** Completes a YAML fragment to a full configuration and parses it. */
function parseFragment(fragment: string) {
  const shown = parseDocument(fragment).toJS() as { sources?: { orders: object }; repositories?: object }
  const orders = {
    connection: 'host=db1',
    host: 'db1',
    stanza: 'orders',
    pgbackrestConfig: '/etc/pgbackrest.conf',
    ...shown.sources?.orders,
  }
  return parseConfig(
    JSON.stringify({
      repositories: {
        hot: { type: 'folder', path: '/srv' },
        dr: { type: 'folder', path: '/dr' },
        ...shown.repositories,
      },
      encryption: { recipients: ['age1abc'] },
      signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
      sources: shown.sources ? { orders } : {},
    }),
    'docs/retention.md',
  )
}
const rulesIn = (text: string, repository = 'hot') => {
  const { orders } = parseFragment(text).sources
  return orders && resolveRetentionRules(orders, repository)
}
/** Inserts a `retention` example into the page's first example source. */
const inSource = (line: string) =>
  source.replace(/^ {4}retention:.*\n/m, line).replace(/^ {4}schedules:\n( {6}.*\n)+/m, '')

it('the first example has rules per kind and general rules', () => {
  expect(rulesIn(source)).toMatchObject({
    keepWithin: '30d',
    weekly: 52,
    pitrWindow: '7d',
    kinds: { full: { keepWithin: '90d', monthly: 6 }, incremental: { keepWithin: '30d' } },
  })
})

it('the examples for kinds and for another repository produce the documented rules', () => {
  expect(rulesIn(inSource(kinds))?.kinds).toMatchObject({ scheduled: { keepLast: 7 }, incremental: { keepLast: 10 } })
  expect(rulesIn(inSource(repositories), 'dr')).toMatchObject({ keepLast: 1, weekly: 52 })
  expect(rulesIn(inSource(repositories))).toMatchObject({ keepWithin: '30d', weekly: 0 })
})

it('the limit example is valid', () => {
  expect(parseFragment(limited).repositories.hot).toMatchObject({ limit: { warn: '80GB', max: '100GB' } })
})

it('the storage class example is valid', () => {
  const { cold } = parseFragment(classes).repositories
  expect(cold).toMatchObject({
    transitions: [
      { after: '30d', storageClass: 'STANDARD_IA' },
      { after: '90d', storageClass: 'GLACIER' },
    ],
    retrieval: { tier: 'Bulk', days: 7, pollInterval: '30m' },
  })
})
