/** Schema of the settings that reach a host with OpenSSH. */
import { z } from 'zod'
import { credentialFile, file } from './values.ts'

/** The fields that an SSH repository and a bastion share. */
export const sshLoginFields = {
  port: z.number().int().optional(),
  user: z.string().optional().describe('user on that host; by default as in ssh_config'),
  identityFile: credentialFile.optional().describe('private key without a passphrase; by default as in ssh_config'),
  knownHostsFile: file.optional().describe('known_hosts file with the host key; by default as in ssh_config'),
}

/** The setting `ssh` of a PostgreSQL source or server. */
export const bastionSchema = z
  .strictObject({
    host: z.string().min(1).describe('SSH host; its host key must be in known_hosts'),
    ...sshLoginFields,
  })
  .optional()
  .describe('bastion to connect through. It resolves the host names of the connection')
