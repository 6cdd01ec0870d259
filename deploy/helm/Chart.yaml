apiVersion: v2
name: trypact
description: TCC and saga transaction coordinator for services with separate databases
version: 0.9.0
appVersion: 0.9.0
