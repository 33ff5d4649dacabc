apiVersion: v2
name: drover
description: A relay server for end-to-end encrypted apps
type: application
version: 0.14.0
appVersion: 0.14.0
# For the sleep action in preStop: the image has no shell.
kubeVersion: ">=1.30.0-0"
