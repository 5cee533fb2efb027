//go:build keep_in_go_mod

package main

// The old versions, which replace the new ones in the second build.
import (
	_ "github.com/Shopify/sarama"
	_ "github.com/confluentinc/confluent-kafka-go/kafka"
)
