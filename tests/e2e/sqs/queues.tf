# Queues for OpenTofu's apply, plan and destroy against a node. The endpoint comes from AWS_ENDPOINT_URL_SQS.
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

provider "aws" {
  skip_credentials_validation = true
  skip_requesting_account_id  = true
}

variable "visibility" {
  default = 45
}

resource "aws_sqs_queue" "dead" {
  name = "tofu-dead"
}

resource "aws_sqs_queue" "jobs" {
  name                       = "tofu-jobs"
  visibility_timeout_seconds = var.visibility
  redrive_policy             = jsonencode({ deadLetterTargetArn = aws_sqs_queue.dead.arn, maxReceiveCount = 4 })
  tags                       = { visibility = var.visibility }
}

resource "aws_sqs_queue" "ordered" {
  name                        = "tofu.fifo"
  fifo_queue                  = true
  content_based_deduplication = true
  sqs_managed_sse_enabled     = true
}
