"""What RabbitMQ, ActiveMQ Artemis and Azure Service Bus add to AMQP 1.0, or do differently."""
