/** Compares the parser of connection strings with `PQconninfoParse` of the installed libpq. */
import { execFileSync } from 'node:child_process'
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { formatConnection, parseAnyConnection } from '../../../../src/postgres/connection/conninfo.ts'

const LIBPQ_SCRIPT = `
import ctypes as c, json, sys
class Option(c.Structure):
    _fields_ = [(name, c.c_char_p) for name in 'keyword envvar compiled val label dispchar'.split()] + [('size', c.c_int)]
libpq = c.CDLL('libpq.so.5')
libpq.PQconninfoParse.restype = c.POINTER(Option)
def parse(text):
    options, params = libpq.PQconninfoParse(text.encode(), None), {}
    if not options: return None
    for option in options:
        if not option.keyword: break
        if option.val is not None: params[option.keyword.decode()] = option.val.decode(errors='replace')
    libpq.PQconninfoFree(options)
    return params
json.dump([parse(text) for text in json.load(sys.stdin.buffer)], sys.stdout)`

/** The parameters of a connection string, or null if it is refused. */
type Parsed = Record<string, string> | null

const parseWithLibpq = (texts: string[]): Parsed[] =>
  JSON.parse(
    execFileSync('python3', ['-c', LIBPQ_SCRIPT], {
      input: JSON.stringify(texts),
      encoding: 'utf8',
      maxBuffer: 2 ** 26,
    }),
  )

const KEYWORDS = ['host', 'port', 'user', 'password', 'dbname', 'application_name', 'options', 'sslmode']

/** Like libpq, checks the keywords but not the values. */
function parse(text: string): Parsed {
  try {
    const params = parseAnyConnection(text)
    return Object.keys(params).every((keyword) => KEYWORDS.includes(keyword)) ? params : null
  } catch (error) {
    expect(error).toMatchObject({ code: 'CONFIG_INVALID' })
    return null
  }
}

it.each([
  'postgresql://u:p@h?application_name=a@b',
  'postgresql://u@h:1?password=a@b',
  'postgresql://u:p?#:@h/d@e/f',
  'postgresql://',
  'postgresql://a,b',
  'postgresql://a:1,[::1],%2Frun:%33/d',
  'postgresql://[]',
  'postgresql://[::1',
  'postgresql://u@h/d?user=&dbname=e&',
  'postgresql://h?user=a&&port=1',
  'postgresql://h?options=-ca=b',
  'postgresql://h?%75ser=a+b&ssl=%74rue',
  'postgresql://h/a%00',
  'postgresql://h?__proto__=a',
  '',
  "password=it's",
  "user='a'password='b'",
  "password= 'a",
  'password= user=a',
  'password=a\\',
  'password=a\\\nb\\ c',
  'password=a\u00a0b',
  'host = a\thost=b',
  'host',
])('agrees with libpq on %j', (text) => {
  expect([parse(text)]).toEqual(parseWithLibpq([text]))
})

it.each([
  'postgresql://u:first@second@h',
  'postgresql://u:first/second@h',
  'postgresql://h?password=first@second',
  'postgresql://u:%ff@h',
])('refuses %s, whose password would be exposed or changed', (text) => {
  expect(parseWithLibpq([text])).not.toEqual([null])
  expect(parse(text)).toBeNull()
})

const textOf = (...pieces: string[]) => fc.string({ unit: fc.constantFrom(...pieces), maxLength: 9 })
const pairs = textOf(...`ab1é''\\\\  =\n\t\u00a0`, ' host=', 'user=', " dbname='")

it('agrees with libpq on random keyword/value strings', () => {
  const texts = fc.sample(pairs, 10_000).flatMap((text) => [text, `password=${text}`])
  for (const [index, expected] of parseWithLibpq(texts).entries())
    expect(parse(texts[index] ?? ''), texts[index]).toEqual(expected)
})

it('agrees with libpq on random URLs, or refuses those with a misplaced delimiter', () => {
  // Spaces are left out, because the versions of libpq treat them differently.
  const rest = textOf(...'hh1é::@@//?,[]&=#+%\n', '[::1]', '%41', '%00', '?user=', '&password=', '?ssl=true')
  const texts = fc.sample(rest, 20_000).map((text) => `postgresql://${text}`)
  for (const [index, expected] of parseWithLibpq(texts).entries()) {
    const text = texts[index] ?? ''
    const found = parse(text)
    const { host = '', port = '' } = expected ?? {}
    const hasDelimiterInUserOrBrackets = /^\w+:\/\/[^:/@]*\?[^/]*@|\[[^\]]*[,/?][^\]]*\]/.test(text)
    const mayRefuse = host.includes('@') || /[^\d,]/.test(port) || hasDelimiterInUserOrBrackets
    if (found || !mayRefuse) expect(found, text).toEqual(expected)
  }
})

it('formats parameters so that libpq reads the same values', () => {
  const params = fc.sample(fc.dictionary(fc.constantFrom(...KEYWORDS), pairs), 2000)
  expect(parseWithLibpq(params.map((each) => formatConnection(each)))).toEqual(params)
})
