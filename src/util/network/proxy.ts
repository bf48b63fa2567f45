/**
 * Decides which HTTP requests use a proxy. Every client asks this module, because each library reads the variables in
 * its own way.
 *
 * @see https://curl.se/libcurl/c/libcurl-env.html
 */
import type { AgentOptions } from 'node:http'
import { errors } from '../../core/errors.ts'
import { hideSecret } from '../logging/redaction.ts'
import { isLoopback, isMetadataAddress, matchAddressRanges } from './local-address.ts'

/** The usual loopback and metadata hosts, spelled out for libraries that only compare names. */
const DIRECT_HOSTS = [
  'localhost',
  '127.0.0.1',
  '::1',
  '169.254.169.254',
  '169.254.170.2',
  '169.254.170.23',
  'metadata.google.internal',
  'metadata.google.internal.',
]

/** Returns the value of `http_proxy` or `https_proxy` as a URL. The lower-case variable takes precedence. */
function readProxyVariable(name: string): string | undefined {
  const value = process.env[name] || process.env[name.toUpperCase()]
  if (!value) return undefined
  const url = value.includes('://') ? value : `http://${value}`
  const password = URL.parse(url)?.password
  if (password) hideSecret(password)
  return url
}

/** Returns the entries of `no_proxy` and `NO_PROXY`, and the hosts that never use a proxy. */
function listExceptions(): string[] {
  const { no_proxy = '', NO_PROXY = '' } = process.env
  const entries = `${no_proxy},${NO_PROXY}`.toLowerCase().split(/[\s,]+/)
  return entries.includes('*') ? ['*'] : [...new Set([...entries.filter(Boolean), ...DIRECT_HOSTS])]
}

function isDirect({ hostname, port, protocol }: URL): boolean {
  const host = hostname.replace(/\.$/, '')
  const exceptions = listExceptions()
  if (isLoopback(host) || isMetadataAddress(host) || matchAddressRanges(exceptions)(host)) return true

  // A name also stands for its subdomains, with or without a leading dot.
  const names = [`.${host}`, `.${host}:${port || (protocol === 'https:' ? 443 : 80)}`]
  const matches = (entry: string) => names.some((name) => name.endsWith(`.${entry.replace(/^\*?\.|\.$/g, '')}`))
  return exceptions.some((entry) => entry === '*' || matches(entry))
}

/**
 * Returns the URL of the proxy for a request, or undefined if the request is sent directly.
 *
 * @throws CONFIG_INVALID if the request needs a proxy, and its variable is not an HTTP or HTTPS address.
 */
export function findProxy(url: string | URL): string | undefined {
  const target = new URL(url)
  const variable = target.protocol === 'https:' ? 'https_proxy' : 'http_proxy'
  const proxy = readProxyVariable(variable)
  if (proxy === undefined || isDirect(target)) return undefined
  if (/^https?:$/.test(URL.parse(proxy)?.protocol ?? '')) return proxy
  throw errors.configInvalid(`Cannot connect to ${target.host}: ${variable} is not the address of an HTTP proxy`, {
    object: variable,
    next: `set it like http://proxy.example.com:3128, or add ${target.hostname} to no_proxy`,
  })
}

/** Returns the proxy options for an `Agent` of `node:http` or `node:https` that connects to `urls`. */
export function getAgentProxyOptions(...urls: string[]): Pick<AgentOptions, 'proxyEnv'> {
  const direct = listExceptions()
  const proxies: Record<string, string> = {}
  for (const url of urls.map((text) => new URL(text))) {
    const proxy = findProxy(url)
    if (proxy) proxies[url.protocol.replace(':', '_proxy')] = proxy
    else direct.push(url.hostname.replace(/^\[|\]$/g, ''))
  }
  return Object.keys(proxies).length === 0 ? {} : { proxyEnv: { ...proxies, no_proxy: direct.join(',') } }
}

/** Like `getAgentProxyOptions`, for a client of the AWS SDK, which also uses its agent to assume a role. */
export const getAwsProxyOptions = (region: string, ...urls: string[]) =>
  getAgentProxyOptions(...urls, `https://sts.${region}.amazonaws.com`)

/**
 * Sets the uppercase and lowercase proxy variables to the same value, and adds the loopback and metadata hosts to the
 * exceptions. This is for the clients that Holdfast cannot configure: the libraries that fetch Azure's and Google's
 * tokens, and other programs.
 */
export function normalizeProxyVariables(): void {
  const set = (name: string, value: string) =>
    Object.assign(process.env, { [name]: value, [name.toUpperCase()]: value })
  for (const name of ['http_proxy', 'https_proxy']) {
    const proxy = readProxyVariable(name)
    if (proxy === undefined) continue
    set(name, proxy)
    set('no_proxy', listExceptions().join(','))
  }
}
