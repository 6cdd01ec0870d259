"""Publishers and subscriptions for Redis Streams, NATS JetStream, RabbitMQ, Kafka and RocketMQ."""
