import fc from 'fast-check'
import { expect, it } from 'vitest'
import {
  findOpenDelimiter,
  parseQualifiedName,
  splitNames,
  sqlPattern,
  tokenize,
  unquoteIdentifier,
  unquoteKeywords,
  unquoteLiteral,
} from '../../../src/core/sql-lexer.ts'
import { parseCopyTarget } from '../../../src/postgres/backup/dump-toc.ts'
import { quoteIdentifier, quoteLiteral } from '../../../src/postgres/sql/quote.ts'
import { listRoles, mapRoles } from '../../../src/postgres/sql/role-mapping.ts'
import { maskStrings, splitTableDefinition } from '../../../src/postgres/sql/sql-text.ts'

const hostile = fc.string({
  unit: fc.constantFrom(...`aE"'\\.,;() \n\ré😀`, '--', '/*', '*/', '$$', '$&', ' TO ', '"a"', '<name>'),
  minLength: 1,
})

it.each([
  [`a."b""c"`, ['word a', 'symbol .', 'quoted "b""c"']],
  [`'a''\\' b`, [`string 'a''\\'`, 'word b']],
  [`e'a\\'''' b`, [`string e'a\\''''`, 'word b']],
  [`date'\\' b`, ['word date', `string '\\'`, 'word b']],
  [`$é$ ' $$ $É$ $é$;`, [`string $é$ ' $$ $É$ $é$`, 'symbol ;']],
  ['a$$ $1 é$b$', ['word a$$', 'word $1', 'word é$b$']],
  [`/* ' /* " */ */a`, [`comment /* ' /* " */ */`, 'word a']],
  [`-- '\na--`, [`comment -- '`, 'word a', 'comment --']],
  [`a 'b`, ['word a', `string 'b`]],
])('splits %j into tokens', (sql, expected) => {
  expect(Array.from(tokenize(sql), ({ kind, text }) => `${kind} ${text}`)).toEqual(expected)
})

it('finds the same open delimiter line by line as in the whole text', () => {
  fc.assert(
    fc.property(fc.array(hostile), (lines) => {
      const open = lines.reduce((before, line) => findOpenDelimiter(line, before), '')
      expect(open).toBe([...tokenize(lines.join('\n'))].at(-1)?.unclosed ?? '')
    }),
    { numRuns: 2000 },
  )
})

it('reads back any name and string', () => {
  fc.assert(
    fc.property(hostile, hostile, (one, other) => {
      const [a, b] = [quoteIdentifier(one), quoteIdentifier(other)]
      expect(parseQualifiedName(`${a}.${b}`)).toEqual([one, other])
      expect(splitNames(`${a}, c,${b}`).map(unquoteIdentifier)).toEqual([one, 'c', other])
      expect(parseCopyTarget(`COPY ${a}.${b} (${b}) FROM stdin;`)).toEqual({ name: `${a}.${b}`, columns: b })
      expect(listRoles(`GRANT ALL ON TABLE ${a}.${b} TO ${b}, ${a};`)).toEqual([other, one])

      const column = `${a} text DEFAULT ${quoteLiteral(other).trim()}`
      expect(maskStrings(column)).toBe(`${a} text DEFAULT '…'`)
      expect(splitTableDefinition(`CREATE TABLE s.${b} (\n${column},\n${column}\n);`)?.elements).toEqual([
        column,
        column,
      ])
      const [literal = ''] = sqlPattern(/<string>/).exec(`'${one.replaceAll("'", "''")}', 'b'`) ?? []
      expect(unquoteLiteral(literal)).toBe(one)
    }),
    { numRuns: 1000 },
  )
})

it('folds only the ASCII letters of unquoted names', () => {
  expect(parseQualifiedName('My-Ä . "B"')).toEqual(['my-Ä', 'B'])
})

it.each(['', '"orders', '"a"b', 'a..b', 'a.'])('finds no identifiers in the malformed name %j', (name) => {
  expect(parseQualifiedName(name)).toEqual([])
})

it('removes the same quotes as the code that computed the stored digests', () => {
  const former = /(?:'[^']*')+|(?:"[^"]*")+|(\$\w*\$).*?\1|--[^\n]*|[\w$\u0080-\uffff]+|[()[\],]/gs
  const dumped = fc.oneof(
    hostile.map(quoteIdentifier),
    hostile.map(quoteLiteral),
    hostile.map((text) => `'${text.replaceAll("'", "''")}'`),
    hostile.map((text) => `$_$${text}$_$`),
    fc.constantFrom('"user"', '"User"', '$1', 'a$b', '(', '*', '/', `-- "a" '\n`),
  )
  fc.assert(
    fc.property(fc.array(dumped), (tokens) => {
      const sql = tokens.join(' ')
      expect(unquoteKeywords(sql)).toBe(sql.replace(former, (token) => token.replace(/^"([a-z_][a-z0-9_]*)"$/, '$1')))
    }),
    { numRuns: 2000 },
  )
})

it('never matches a part of a token', () => {
  for (const text of ['"a""b"', "'a''b'", 'ab']) expect(text).not.toMatch(sqlPattern(/^(?:<name>|<string>)./))
})

it('maps the roles of a policy whose name consists of quotes', () => {
  const policy = `CREATE POLICY ${quoteIdentifier('"'.repeat(63))} ON s.t TO`
  const mapping = { roles: new Map([['a', 'b']]), dropped: new Set<string>(), members: new Map() }
  expect(mapRoles(`${policy} a USING (true);`, mapping)).toBe(`${policy} "b" USING (true);`)
})
