<!-- What Spark needs for S3. s3.py passes the versions of Spark and of its Hadoop. -->
<ivy-module version="2.0">
  <info organisation="scalable-topics" module="spark-s3"/>
  <dependencies defaultconf="default->default">
    <dependency org="org.apache.hadoop" name="hadoop-aws" rev="${hadoop.version}"/>
    <dependency org="org.apache.spark" name="spark-hadoop-cloud_2.13" rev="${spark.version}" transitive="false"/>
    <!-- These replace the bundle of all AWS services, which has over 600 MB and would be sent to each executor. -->
    <dependency org="software.amazon.awssdk" name="s3-transfer-manager" rev="${aws.version}"/>
    <dependency org="software.amazon.awssdk" name="sts" rev="${aws.version}"/>
    <exclude module="bundle"/>
    <!-- Spark has these. -->
    <exclude org="commons-codec"/>
    <exclude org="io.netty"/>
    <exclude org="org.apache.httpcomponents"/>
    <exclude org="org.slf4j"/>
  </dependencies>
</ivy-module>
