import { Injectable, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Client } from "raftq";
import { scenario } from "./scenario";

@Injectable()
export class Orders {
  constructor(readonly raftq: Client) {}

  // With `declaration`, the compiler must be able to name the inferred types.
  label = () => this.raftq.enqueue("/shop/print_label", {});
  history = () => this.raftq.request("GET", "/v1/history", {});
}

@Module({ providers: [Orders, { provide: Client, useFactory: () => new Client(process.env.RAFTQ_URL) }] })
class Shop {}

NestFactory.createApplicationContext(Shop, { logger: ["error"] }).then((app) => scenario(app.get(Orders).raftq));
