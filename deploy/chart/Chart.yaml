apiVersion: v2
name: raftkv
description: A replicated, durable, linearizable key-value store
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.28.0-0"
