apiVersion: v2
name: scalable-topics
description: Topics that split and merge while producers and consumers run
version: 0.10.0
appVersion: 0.10.0
