<!-- Apache's servers log warnings to their output. Their own configuration has some twenty files, and takes a second to read. -->
<configuration>
  <appender name="output" class="org.apache.rocketmq.logging.ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%d %p %c - %m%n</pattern></encoder>
  </appender>
  <logger name="RocketmqPop" level="ERROR"/>
  <root level="WARN"><appender-ref ref="output"/></root>
</configuration>
