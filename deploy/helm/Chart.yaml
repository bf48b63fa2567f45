apiVersion: v2
name: holdfast
description: Verified backups and disaster recovery for PostgreSQL and the stack around it
version: 1.0.0
appVersion: 1.0.0
kubeVersion: ">=1.27.0-0"
