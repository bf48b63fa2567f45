/** Runs scripts in a minimal Django project, for the applications that are built on Django. */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Deployment, runPython } from './application.ts'

/** The pinned requirements of every Django project. */
export const DJANGO = ['django==5.2.20', 'psycopg2-binary==2.9.13']

/**
 * Writes a project with the app `project`. `settings` and `models` are Python code, and `engine` is Django's database
 * backend.
 */
export async function writeDjangoProject(
  { dir }: Deployment,
  { engine = 'django.db.backends.postgresql', settings = '', models = '' },
) {
  const defaults = `import os
SECRET_KEY = 'only-for-tests'
DEFAULT_AUTO_FIELD = 'django.db.models.BigAutoField'
DATABASES = {'default': {'ENGINE': '${engine}', 'NAME': os.environ['PGDATABASE']}}`
  await mkdir(join(dir, 'project'))
  await writeFile(join(dir, 'project/__init__.py'), '')
  await writeFile(join(dir, 'project/settings.py'), `${defaults}\n${settings}`)
  await writeFile(join(dir, 'project/models.py'), `from django.db import models\n${models}`)
}

/**
 * Like `runPython`, after Django is set up. The script can use `call_command`, `connection`, `uuid4` and the project's
 * models.
 */
export function runDjango(deployment: Deployment, script: string): Promise<string> {
  const setup = `import django
django.setup()
from uuid import uuid4
from django.core.management import call_command
from django.db import connection
from project.models import *`
  return runPython(deployment, `${setup}\n${script}`, { DJANGO_SETTINGS_MODULE: 'project.settings' })
}
